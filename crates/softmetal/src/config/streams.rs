//! Chooses the stream mode from this process's own descriptors.

use std::fs::File;
use std::io::{self, IsTerminal};
use std::os::fd::AsFd;
use std::os::unix::fs::{FileTypeExt, MetadataExt};

use super::{Config, StreamsArg};

/// Selects the stream mode that matches this process's own streams. A deterministic run has no
/// input.
pub(crate) fn choose(config: &Config) -> StreamsArg {
    if config.processor.icount {
        return StreamsArg::Apart;
    }
    if io::stdin().is_terminal() && io::stdout().is_terminal() {
        return StreamsArg::Terminal;
    }
    let has_input = config.state.gdb.is_none() && !is_dev_null(io::stdin());
    let joined = same_file(io::stdout(), io::stderr());
    match (has_input, joined) {
        (true, false) => StreamsArg::Input,
        (true, true) => StreamsArg::InputJoined,
        (false, false) => StreamsArg::Apart,
        (false, true) => StreamsArg::Joined,
    }
}

/// Whether the stream is `/dev/null`, or closed.
fn is_dev_null(stream: impl AsFd) -> bool {
    let null = File::open("/dev/null").and_then(|null| null.metadata());
    let stream = metadata(stream);
    match (stream, null) {
        (Ok(stream), Ok(null)) => {
            stream.file_type().is_char_device() && stream.rdev() == null.rdev()
        }
        _ => true,
    }
}

/// Whether both descriptors refer to the same file.
fn same_file(one: impl AsFd, other: impl AsFd) -> bool {
    match (metadata(one), metadata(other)) {
        (Ok(one), Ok(other)) => (one.dev(), one.ino()) == (other.dev(), other.ino()),
        _ => false,
    }
}

fn metadata(stream: impl AsFd) -> io::Result<std::fs::Metadata> {
    File::from(stream.as_fd().try_clone_to_owned()?).metadata()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn detects_null_and_shared_streams() {
        let null = || File::open("/dev/null").unwrap();
        let (reader, writer) = io::pipe().unwrap();
        assert!(is_dev_null(null()) && !is_dev_null(&reader));
        assert!(same_file(&writer, writer.try_clone().unwrap()));
        assert!(!same_file(&writer, null()));
    }
}
