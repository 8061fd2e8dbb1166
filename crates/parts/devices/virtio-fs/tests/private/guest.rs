//! Sends the requests that a guest's kernel and agent would.

use std::fs::Metadata;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use virtio_fs::{Directory, Request, Server};

pub(super) const FILE: u32 = 0o100_000;
pub(super) const DIRECTORY: u32 = 0o040_000;
pub(super) const WHITEOUT: u32 = 0o020_000;

pub(super) fn record(kind: u64, argument: u64, body: &[u8]) -> Vec<u8> {
    let header = [kind, body.len() as u64, argument].map(u64::to_le_bytes);
    [header.as_flattened(), body].concat()
}

#[derive(Default)]
pub(super) struct Entry<'a> {
    name: &'a str,
    mode: u32,
    size: usize,
    /// The seconds and nanoseconds of the atime, the mtime and the ctime.
    pub(super) times: [i64; 6],
    pub(super) origin: Option<u64>,
}

impl<'a> Entry<'a> {
    pub(super) fn new(name: &'a str, mode: u32, size: usize) -> Self {
        Self {
            name,
            mode,
            size,
            ..Self::default()
        }
    }

    pub(super) fn copy_times(&mut self, from: &Metadata) {
        self.times[..2].copy_from_slice(&[from.atime(), from.atime_nsec()]);
        self.times[2..4].copy_from_slice(&[from.mtime(), from.mtime_nsec()]);
    }

    pub(super) fn encode(&self) -> Vec<u8> {
        let mut stat = [0; 18];
        stat[2] = 1;
        stat[3] = self.mode.into();
        stat[6] = self.size.try_into().unwrap();
        stat[9..15].copy_from_slice(&self.times);
        let stat = stat.map(i64::to_le_bytes);
        let mut body = [stat.as_flattened(), self.name.as_bytes(), &[0, 0]].concat();
        if let Some(id) = self.origin {
            body.extend(b"trusted.overlay.origin\0");
            body.extend(29_u32.to_le_bytes());
            body.extend([0, 0xfb]);
            body.extend([0; 19]);
            body.extend(id.rotate_left(32).to_le_bytes());
        }
        record(1, 0, &body)
    }
}

pub(super) struct Guest {
    pub(super) server: Directory,
}

impl Guest {
    pub(super) fn start(path: &Path) -> Self {
        let root = path.metadata().unwrap();
        let server = Directory::open(path, false).unwrap();
        let server = server.with_mapped_owners((root.uid(), root.gid()), (0, 0));
        Self {
            server: server.into_private().unwrap(),
        }
    }

    pub(super) fn ask(
        &mut self,
        opcode: u32,
        node: u64,
        words: &[u64],
        bytes: &[u8],
    ) -> Result<Vec<u8>, u16> {
        let words = words.iter().flat_map(|word| word.to_le_bytes());
        let arguments = Vec::from_iter(words.chain(bytes.iter().copied()));
        let mut reply = Vec::new();
        let request = Request::new(opcode, node, &arguments);
        self.server.handle(request, &mut reply).map(|()| reply)
    }

    /// Returns the node's ID.
    pub(super) fn look_up(&mut self, path: &Path) -> u64 {
        path.iter().fold(1, |parent, name| {
            let name = [name.as_bytes(), b"\0"].concat();
            let reply = self.ask(1, parent, &[], &name).unwrap();
            u64::from_le_bytes(*reply.first_chunk().unwrap())
        })
    }

    /// Sends `stream` in writes of `step` bytes.
    pub(super) fn send(&mut self, stream: &[u8], step: usize) {
        self.ask(22, 1, &[0], b"system.virtio-fs.write-back\0")
            .unwrap();
        let channel = self.look_up(Path::new(".virtio-fs-changes"));
        for (offset, part) in (0..).step_by(step).zip(stream.chunks(step)) {
            let _ = self.ask(16, channel, &[0, offset, part.len() as u64, 0, 0], part);
        }
    }
}
