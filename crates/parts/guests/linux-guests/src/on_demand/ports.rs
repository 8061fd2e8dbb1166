//! Parses port specifications.

/// Parses `PORT[-LAST][:GUEST]` into the host ports and the optional guest port.
///
/// # Errors
///
/// If the text is malformed.
pub fn parse(text: &str) -> Result<(Vec<u16>, Option<u16>), String> {
    let (own, guest) = match text.split_once(':') {
        Some((own, guest)) => (own, Some(guest)),
        None => (text, None),
    };
    let guest = guest.map(str::parse).transpose().ok();
    let (first, last) = own.split_once('-').unwrap_or((own, own));
    match (first.parse::<u16>(), last.parse::<u16>(), guest) {
        (Ok(first), Ok(last), Some(guest)) if first <= last && guest != Some(0) => {
            if first == 0 && last > 0 {
                return Err("port 0 picks a free port and cannot start a range".into());
            }
            Ok(((first..=last).collect(), guest))
        }
        _ => Err(
            "a port of this host's, or several, and the server's: 6379, 8080:80, 7000-7099:6379"
                .into(),
        ),
    }
}
