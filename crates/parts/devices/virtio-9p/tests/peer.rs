//! Compares the replies with those of the `p9` crate, whose server crosvm uses to share
//! directories.

use std::fs;
use std::io::Cursor;

use virtio_9p::{Folder, Server};

use crate::client::Field::{Long, Name, Short, Word};
use crate::client::message;

#[test]
fn replies_match_reference_server() {
    let folder = tempfile::tempdir().unwrap();
    fs::write(folder.path().join("file"), vec![b'x'; 9000]).unwrap();
    fs::create_dir(folder.path().join("folder")).unwrap();
    std::os::unix::fs::symlink("to/somewhere", folder.path().join("link")).unwrap();
    let mut ours = Folder::open(folder.path(), false).unwrap();
    let maps = Default::default();
    let mut theirs = p9::Server::new(folder.path(), maps, Default::default()).unwrap();
    let walk = |to, name| [Word(0), Word(to), Short(1), Name(name)];
    let requests = [
        message(100, &[Word(8192), Name(b"9P2000.L")]),
        message(
            104,
            &[Word(0), Word(u32::MAX), Name(b"u"), Name(b""), Word(0)],
        ),
        message(110, &walk(1, b"file")),
        message(110, &walk(2, b"folder")),
        message(110, &walk(3, b"link")),
        message(110, &walk(4, b"missing")),
        message(110, &walk(1, b"folder")),
        message(
            110,
            &[
                Word(0),
                Word(5),
                Short(2),
                Name(b"folder"),
                Name(b"missing"),
            ],
        ),
        message(22, &[Word(3)]),
        message(12, &[Word(1), Word(0)]),
        message(116, &[Word(1), Long(0), Word(100)]),
        message(116, &[Word(1), Long(8950), Word(100)]),
        message(116, &[Word(1), Long(0), Word(u32::MAX)]),
        message(116, &[Word(2), Long(0), Word(1)]),
        message(24, &[Word(0), Long(0x7ff)]),
        message(24, &[Word(1), Long(0x7ff)]),
        message(24, &[Word(2), Long(0x7ff)]),
        message(24, &[Word(3), Long(0x7ff)]),
        message(50, &[Word(1), Word(0)]),
        message(102, &[Word(9), Name(b""), Name(b""), Word(0)]),
        message(108, &[Short(7)]),
        message(120, &[Word(1)]),
        message(120, &[Word(1)]),
        message(24, &[Word(1), Long(0x7ff)]),
    ];
    for request in requests {
        let (mut reply, mut other) = (Vec::new(), Vec::new());
        ours.handle(&request, &mut reply);
        theirs
            .handle_message(&mut Cursor::new(&request), &mut other)
            .unwrap();
        assert_eq!(reply, other, "{request:?}");
    }
}
