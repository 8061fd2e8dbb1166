//! The runs that cannot use virtio-fs.

use anyhow::{Result, bail};

use super::{Config, Mode, ShareProtocol};

/// Rejects a `--share-protocol` that this run cannot use.
pub(crate) fn check_share_protocol(config: &Config) -> Result<()> {
    match (config.storage.share_protocol, virtio_fs_obstacle(config)) {
        (Some(ShareProtocol::VirtioFs), Some(obstacle)) => {
            bail!("--share-protocol virtio-fs cannot be used {obstacle}: leave it out")
        }
        _ => Ok(()),
    }
}

pub(crate) fn virtio_fs_obstacle(config: &Config) -> Option<&'static str> {
    let state = &config.state;
    let obstacles = [
        // Deterministic runs stay on 9p, because a different driver would change stored digests and
        // counts.
        (
            config.processor.icount || config.mode() != Mode::Run,
            "in a deterministic run",
        ),
        (config.payload.write_initrd.is_some(), "with --write-initrd"),
        (
            state.is_recorded() || state.gdb.is_some(),
            "with recordings or gdb",
        ),
        (config.storage.share.is_empty(), "without --share"),
    ];
    obstacles
        .into_iter()
        .find_map(|(applies, text)| applies.then_some(text))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn virtio_fs_is_refused_where_9p_is_needed() {
        let check = |line: &str| {
            let line = line.replacen(' ', " --share . --share-protocol virtio-fs ", 1);
            check_share_protocol(&Config::from_line(&line)).map_err(|error| error.to_string())
        };
        for options in [
            "run --run x --warm",
            "run --run x --save s",
            "run --verbose",
        ] {
            assert_eq!(check(options), Ok(()));
        }
        for (options, reason) in [
            ("run --run x --icount", "deterministic"),
            ("count -- x", "deterministic"),
            ("run --run x --gdb 1", "gdb"),
            ("run --run x --write-initrd i", "--write-initrd"),
        ] {
            assert!(check(options).unwrap_err().contains(reason), "{options}");
        }
    }
}
