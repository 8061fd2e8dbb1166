//! The script that Dom0 runs. Its parts are separated by markers: the shell sets an otherwise
//! unused file mode mask, which can be seen in its system calls.

/// A part of the script.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Part {
    /// Only the loop.
    Idle,
    /// A subshell in each iteration: fork and exit.
    Fork,
    /// A program in each iteration: fork, exec and exit.
    Program,
}

impl Part {
    pub(crate) const ALL: [Self; 3] = [Self::Idle, Self::Fork, Self::Program];

    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Idle => "the loop alone",
            Self::Fork => "a subshell: fork and exit",
            Self::Program => "a program: fork, exec and exit",
        }
    }

    fn body(self) -> &'static str {
        match self {
            Self::Idle => ":",
            Self::Fork => "( : )",
            Self::Program => "/bin/true",
        }
    }
}

/// The mask that marks the first part; the others follow.
const MARK: u64 = 0o701;
/// The normal mask, between the parts.
const END: u64 = 0o022;

/// A shell script that runs `count` iterations of each part.
pub(crate) fn script(count: u32) -> String {
    let part = |(mark, part): (u64, Part)| {
        let body = part.body();
        format!(
            "{body}; i=0; umask {mark:04o}; while [ $i -lt {count} ]; do {body}; i=$((i + 1)); done; umask {END:04o}\n"
        )
    };
    (MARK..).zip(Part::ALL).map(part).collect()
}

/// The meaning of an `umask` call: a part starts, or the last one has ended.
pub(crate) fn part_of(mask: u64) -> Option<Option<Part>> {
    let number = mask.checked_sub(MARK).and_then(|n| usize::try_from(n).ok());
    match number.and_then(|n| Part::ALL.get(n)) {
        Some(part) => Some(Some(*part)),
        None => (mask == END).then_some(None),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn markers_match_script() {
        let script = script(5);
        for (line, part) in script.lines().zip(Part::ALL) {
            let masks = line.split("umask ").skip(1);
            let masks = masks.map(|rest| u64::from_str_radix(&rest[..4], 8).unwrap());
            let parts: Vec<_> = masks.map(part_of).collect();
            assert_eq!(parts, [Some(Some(part)), Some(None)]);
        }
        // The shell reads the current mask in this way.
        assert_eq!(part_of(0), None);
    }
}
