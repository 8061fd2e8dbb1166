//! Tests that a guest keeps its open files when the server's state is restored into a new server.

use std::fs;

use virtio_9p::{Folder, FolderState, InvalidFolderState, OpenState};

use crate::client::Field::{Long, Name, Word};
use crate::client::{BADF, Client, ROOT};

#[test]
fn open_files_are_open_after_a_restore() {
    let mut client = Client::new();
    client.mkdir(ROOT, b"a folder", 0o755).unwrap();
    let folder = client.fid("a folder");
    let file = client.create(folder, b"not \xff UTF-8", 0o600).unwrap();
    client.write(file, 0, b"0123456789").unwrap();
    client
        .rename((folder, b"not \xff UTF-8"), (ROOT, b"moved"))
        .unwrap();
    let gone = client.create(ROOT, b"gone", 0o600).unwrap();
    client.unlink(ROOT, b"gone", 0).unwrap();
    // Create a file whose name looks like the host's path for a removed file.
    client.create(ROOT, b"gone (deleted)", 0o600).unwrap();
    client.symlink(ROOT, b"link", b"/anywhere").unwrap();
    let link = client.fid("link");
    let (listing, _) = client.walk(ROOT, &[]).unwrap();
    client.lopen(listing, 0).unwrap();
    let (writing, _) = client.walk(file, &[]).unwrap();
    client
        .call(32, &[Word(writing), Name(b"user.x"), Long(2), Word(0)])
        .unwrap();
    client.write(writing, 0, b"a").unwrap();

    let state = client.server.state();
    let json = serde_json::to_string(&state).unwrap();
    let state: FolderState = serde_json::from_str(&json).unwrap();
    client.server = Folder::open(client.folder.path(), false).unwrap();
    assert_eq!(client.getattr(file), Err(BADF));
    client.server.restore(state.clone()).unwrap();
    assert_eq!(client.server.state(), state);

    assert_eq!(client.read(file, 5, 100).unwrap(), b"56789");
    client.write(file, 10, b"!").unwrap();
    assert_eq!(fs::read(client.path("moved")).unwrap(), b"0123456789!");
    assert_eq!(
        client.read(gone, 0, 1),
        Err(BADF),
        "nothing leads to it any more"
    );
    assert_eq!(client.call(22, &[Word(link)]).unwrap(), b"\x09\0/anywhere");
    assert_eq!(client.list(listing).len(), 4);
    client.write(writing, 1, b"b").unwrap();
}

#[test]
fn a_forged_state_is_refused() {
    let mut client = Client::new();
    let file = client.create(ROOT, b"file", 0o600).unwrap();
    let state = client.server.state();
    let index = state
        .fids
        .iter()
        .position(|fid| fid.number == file)
        .unwrap();
    let mut refused = |change: &dyn Fn(&mut FolderState)| {
        let mut forged = state.clone();
        change(&mut forged);
        client.server.restore(forged).unwrap_err()
    };
    for msize in [0, 255, usize::MAX] {
        let error = refused(&|state| state.msize = msize);
        assert!(
            matches!(error, InvalidFolderState::MessageSize { .. }),
            "{error}"
        );
    }
    let error = refused(&|state| state.fids.push(state.fids[0].clone()));
    assert!(matches!(error, InvalidFolderState::Number { number: ROOT }));
    for name in [&b".."[..], b"/etc", b"", b"missing", b"file/.."] {
        let error = refused(&|state| state.fids[index].path = vec![name.to_vec()]);
        assert!(matches!(error, InvalidFolderState::Open { .. }), "{error}");
    }
    let error = refused(&|state| {
        let (name, value) = (b"security.x".to_vec(), Vec::new());
        state.fids[index].open = OpenState::Attribute {
            name,
            flags: 0,
            length: 0,
            value,
        };
    });
    assert!(matches!(error, InvalidFolderState::Open { .. }), "{error}");
    let mut read_only = Folder::open(client.folder.path(), true).unwrap();
    let error = read_only.restore(client.server.state()).unwrap_err();
    let InvalidFolderState::Open { number, source, .. } = error else {
        panic!("{error}");
    };
    assert_eq!((number, source.raw_os_error()), (file, Some(30)));
}

#[test]
fn directory_that_was_saved_at_its_end_can_be_rewound() {
    let mut client = Client::new();
    client.lopen(ROOT, 0).unwrap();
    let read = |client: &mut Client, at| client.call(40, &[Word(ROOT), Long(at), Word(999)]);
    let all = read(&mut client, 0).unwrap();
    // Skip the count, the first entry and the second one's qid.
    let end = crate::client::u64_at(&all, 4 + 24 + usize::from(all[26]) + 13);
    client.server.restore(client.server.state()).unwrap();
    assert_eq!(read(&mut client, end).unwrap(), [0; 4]);
    assert_eq!(read(&mut client, 0).unwrap(), all);
}
