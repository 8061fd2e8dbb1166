//! Code that the tests of this example share.

use std::io::{BufRead, BufReader, Lines, PipeReader};
use std::process::{Child, Command, Stdio};

use test_support::require;

pub(crate) const MIGRATE: &str = env!("CARGO_BIN_EXE_migrate");

/// Returns whether guests can migrate on this host; reports a skip if not.
pub(crate) fn can_migrate() -> bool {
    // Logging writes requires Linux 6.7.
    let release = std::fs::read_to_string("/proc/sys/kernel/osrelease").unwrap();
    let mut numbers = release
        .split('.')
        .map(|part| part.parse::<u32>().unwrap_or(0));
    let is_old = (numbers.next(), numbers.next()) < (Some(6), Some(7));
    require!("userfaultfd-wp-async", !is_old);
    require!(program "apt-get");
    true
}

/// A process that is killed at the end of the test, with its output and that of its guest.
pub(crate) struct End {
    process: Child,
    lines: Lines<BufReader<PipeReader>>,
    /// The lines printed so far.
    seen: Vec<String>,
}

impl End {
    pub(crate) fn start(program: &str, arguments: &[&str]) -> Self {
        let (lines, out) = std::io::pipe().unwrap();
        let process = Command::new(program)
            .args(arguments)
            .stdin(Stdio::null())
            .stdout(out.try_clone().unwrap())
            .stderr(out)
            .spawn()
            .unwrap();
        Self {
            process,
            lines: BufReader::new(lines).lines(),
            seen: Vec::new(),
        }
    }

    /// The text after `words` in the next line that contains them.
    pub(crate) fn read_text_after(&mut self, words: &str) -> String {
        for line in self.lines.by_ref().map(Result::unwrap) {
            let rest = line.split_once(words).map(|(_, rest)| rest.to_owned());
            self.seen.push(line);
            if let Some(rest) = rest {
                return rest;
            }
        }
        panic!("it never says {words:?}:\n{}", self.seen.join("\n"))
    }

    /// Returns whether a line so far contains `words`.
    pub(crate) fn has_said(&self, words: &str) -> bool {
        self.seen.iter().any(|line| line.contains(words))
    }

    /// The answers that the guest's client has printed so far.
    pub(crate) fn client_replies(&self) -> Vec<u64> {
        let lines = self.seen.iter();
        let numbers = lines.filter_map(|line| line.trim().strip_prefix("tick ")?.parse().ok());
        numbers.collect()
    }
}

impl Drop for End {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}
