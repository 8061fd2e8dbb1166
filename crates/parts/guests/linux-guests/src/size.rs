//! Parses memory sizes.

/// Parses a size such as `512`, `512M` or `2 GiB` into whole MiB.
#[must_use]
pub fn mebibytes(text: &str) -> Option<u64> {
    let (number, unit) = with_unit(text);
    let kib = match unit.to_ascii_uppercase().as_str() {
        "K" | "KB" | "KIB" => 1,
        "" | "M" | "MB" | "MIB" => 1 << 10,
        "G" | "GB" | "GIB" => 1 << 20,
        "T" | "TB" | "TIB" => 1 << 30,
        _ => return None,
    };
    let size = number.parse::<u64>().ok()?.checked_mul(kib)?;
    size.is_multiple_of(1024).then_some(size / 1024)
}

/// Splits `text` into its digits and optional unit.
#[must_use]
pub fn with_unit(text: &str) -> (&str, &str) {
    let end = text.find(|letter: char| !letter.is_ascii_digit());
    let (number, unit) = text.split_at(end.unwrap_or(text.len()));
    (number, unit.trim_start())
}
