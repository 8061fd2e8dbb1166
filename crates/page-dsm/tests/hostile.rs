//! Messages that no correct peer sends are rejected with a reason, and change nothing.

use page_dsm::{
    Access, Body, Change, Config, ConfigError, Grant, Memory, Merge, Message, Node, NodeId,
    NodeSet, PageId, ProtocolError, ReleaseMessage, ReleaseNode, Report,
};

use crate::world::Cells;

fn memory() -> Cells {
    Cells {
        values: vec![0; 4],
        rights: vec![Access::Read; 4],
        lost: vec![false; 4],
    }
}

const PEER: NodeId = NodeId(1);
const PAGE: PageId = PageId(2);
const NO_PAGE: PageId = PageId(4);
const NOBODY: NodeId = NodeId(3);

fn grant(page: PageId, manager: NodeId) -> Grant {
    Grant {
        page,
        write: true,
        version: 1,
        copies: NodeSet::EMPTY,
        manager,
    }
}

#[test]
fn impossible_messages_are_refused() {
    let unasked = ProtocolError::Unasked {
        from: PEER,
        page: PAGE,
    };
    let report = |page| Report {
        page,
        version: 0,
        access: Access::Read,
        owns: false,
        taker: None,
        batch: None,
    };
    let request = |page, origin| Body::Request {
        page,
        write: true,
        origin,
        since: 0,
    };
    let give = |page, manager, contents| Body::Give {
        grant: grant(page, manager),
        contents,
    };
    for (body, wanted) in [
        (request(NO_PAGE, PEER), ProtocolError::NoSuchPage(NO_PAGE)),
        (request(PAGE, NOBODY), ProtocolError::NoSuchNode(NOBODY)),
        (give(PAGE, PEER, Some(7)), unasked),
        (
            give(NO_PAGE, PEER, None),
            ProtocolError::NoSuchPage(NO_PAGE),
        ),
        (give(PAGE, NOBODY, None), ProtocolError::NoSuchNode(NOBODY)),
        (Body::Gone { page: PAGE }, unasked),
        (Body::Confirm { page: PAGE }, unasked),
        (
            Body::Fetch {
                to: NOBODY,
                grant: grant(PAGE, PEER),
            },
            ProtocolError::NoSuchNode(NOBODY),
        ),
        (
            Body::Decline { page: PAGE },
            ProtocolError::NoDeparture(PEER),
        ),
        (
            Body::Kept { batch: 1 },
            ProtocolError::Unasked {
                from: PEER,
                page: PageId(0),
            },
        ),
        (Body::Goodbye, ProtocolError::NoDeparture(PEER)),
        (
            Body::Report(vec![report(NO_PAGE)]),
            ProtocolError::NoSuchPage(NO_PAGE),
        ),
        (
            Body::Report(Vec::new()),
            ProtocolError::Twice {
                from: PEER,
                page: PageId(0),
            },
        ),
        (
            Body::Verdict {
                lost: vec![PAGE],
                restored: Vec::new(),
            },
            unasked,
        ),
    ] {
        let mut node = Node::new(Config::new(3, 4), NodeId(0)).unwrap();
        let (mut memory, before) = (memory(), node.clone());
        let message = Message {
            lost: NodeSet::EMPTY,
            body: body.clone(),
        };
        assert_eq!(
            node.receive(0, PEER, message, &mut memory),
            Err(wanted),
            "{body:?}"
        );
        assert_eq!(node, before, "{body:?}");
    }
}

#[test]
fn evicted_node_must_stop() {
    let mut node: Node<u8> = Node::new(Config::new(3, 4), NodeId(0)).unwrap();
    let message = Message {
        lost: NodeSet::EMPTY.with(NodeId(0)),
        body: Body::Goodbye,
    };
    let heard = node.receive(0, PEER, message, &mut memory());
    assert_eq!(heard, Err(ProtocolError::Excluded(PEER)));
}

#[test]
fn invalid_memory_configurations_are_rejected() {
    let new = |nodes, me| Node::<u8>::new(Config::new(nodes, 1), NodeId(me)).err();
    assert_eq!(new(0, 0), Some(ConfigError::Nodes(0)));
    assert_eq!(new(65, 0), Some(ConfigError::Nodes(65)));
    assert_eq!(new(2, 2), Some(ConfigError::NotOneOfThem(NodeId(2))));
    assert_eq!(new(64, 63), None);
}

impl Merge for Cells {
    fn changes(older: &u8, newer: &u8) -> Vec<Change> {
        let value = u64::from(*newer);
        (older != newer)
            .then_some(Change { place: 0, value })
            .into_iter()
            .collect()
    }

    fn merge(&mut self, page: PageId, changes: &[Change]) -> bool {
        let is_there = changes.iter().all(|change| change.place == 0);
        for change in changes.iter().filter(|_| is_there) {
            self.values[page.0 as usize] = u8::try_from(change.value).unwrap();
        }
        is_there
    }
}

#[test]
fn impossible_merges_are_refused() {
    let home = ReleaseNode::<u8>::new(Config::new(3, 4), NodeId(0)).unwrap();
    let is_mine = |page: &PageId| {
        let read = ReleaseMessage::Read(*page);
        home.clone().receive(PEER, read, &mut memory()).is_ok()
    };
    let mine = (0..4).map(PageId).find(is_mine).expect("a page at home");
    let change = Change { place: 1, value: 1 };
    let unasked = ProtocolError::Unasked {
        from: PEER,
        page: mine,
    };
    for (message, wanted) in [
        (
            ReleaseMessage::Read(NO_PAGE),
            ProtocolError::NoSuchPage(NO_PAGE),
        ),
        (ReleaseMessage::Copy(mine, 7), unasked),
        (ReleaseMessage::Changes(mine, vec![change]), unasked),
        (ReleaseMessage::Merged(mine), unasked),
        (ReleaseMessage::Changed(1, vec![mine]), unasked),
    ] {
        let (mut node, mut memory) = (home.clone(), memory());
        assert_eq!(
            node.receive(PEER, message.clone(), &mut memory),
            Err(wanted),
            "{message:?}"
        );
        assert_eq!((node, memory.load(mine)), (home.clone(), 0), "{message:?}");
    }
}
