//! Glob patterns for keys: `*`, `?`, `[a-z]`, `[^a]`, and `\` to escape a character.

/// Whether `pattern` matches all of `text`.
pub(crate) fn matches(pattern: &[u8], text: &[u8]) -> bool {
    let (mut rest, mut at) = (pattern, 0);
    // Backtracking point: the pattern after the last `*`, and the text offset to resume at.
    let mut star: Option<(&[u8], usize)> = None;
    loop {
        if let [b'*', after @ ..] = rest {
            star = Some((after, at));
            rest = after;
            continue;
        }
        let next = text.get(at);
        if next.is_none() && rest.is_empty() {
            return true;
        }
        if let Some(after) = next.and_then(|byte| match_element(rest, *byte)) {
            rest = after;
            at += 1;
            continue;
        }
        match &mut star {
            // Backtrack: the `*` consumes one more byte.
            Some((after, taken)) if *taken < text.len() => {
                *taken += 1;
                (rest, at) = (after, *taken);
            }
            _ => return false,
        }
    }
}

/// Matches the pattern's first element against `byte`, and returns the rest of the pattern.
fn match_element(pattern: &[u8], byte: u8) -> Option<&[u8]> {
    match pattern {
        [b'?', rest @ ..] => Some(rest),
        [b'[', b'^', set @ ..] => match match_class(set, byte) {
            (false, rest) => Some(rest),
            (true, _) => None,
        },
        [b'[', set @ ..] => match match_class(set, byte) {
            (true, rest) => Some(rest),
            (false, _) => None,
        },
        [b'\\', meant, rest @ ..] | [meant, rest @ ..] => (*meant == byte).then_some(rest),
        [] => None,
    }
}

/// Returns whether a character class contains `byte`, and the pattern after its `]`. As in Redis,
/// an unclosed class extends to the end of the pattern, and `a-]` is a range.
fn match_class(mut set: &[u8], byte: u8) -> (bool, &[u8]) {
    let mut is_in = false;
    loop {
        set = match set {
            [b'\\', meant, rest @ ..] => {
                is_in |= *meant == byte;
                rest
            }
            [b']', rest @ ..] => return (is_in, rest),
            [first, b'-', last, rest @ ..] => {
                is_in |= (*first.min(last)..=*first.max(last)).contains(&byte);
                rest
            }
            [meant, rest @ ..] => {
                is_in |= *meant == byte;
                rest
            }
            [] => return (is_in, set),
        };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn glob_patterns_match_redis() {
        for (pattern, text, expected) in [
            ("*", "", true),
            ("user:*:name", "user:7:8:name", true),
            ("user:*:name", "user:7:names", false),
            ("h?llo", "hello", true),
            ("h?llo", "hllo", false),
            ("h[ae]llo", "hallo", true),
            ("h[^e]llo", "hello", false),
            ("h[a-c]llo*", "hbllo you", true),
            ("h[a-c]llo", "hdllo", false),
            (r"a\*", "a*", true),
            (r"a\*", "ab", false),
            ("a**b*", "axxbyy", true),
            ("", "a", false),
            ("[a", "a", true),
            ("[a", "b", false),
            ("a[a-]", "aa", true),
            ("a[a-]", "a-", false),
            ("[^", "a", true),
        ] {
            let found = matches(pattern.as_bytes(), text.as_bytes());
            assert_eq!(found, expected, "{pattern} {text}");
        }
    }
}
