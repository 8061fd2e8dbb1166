//! Tests that invalid messages are rejected with the right error and leave the node unchanged.

use page_dsm::internal::{Change, Merge, ReleaseMessage, ReleaseNode};
use page_dsm::protocol::{Body, Grant, Report};
use page_dsm::{
    Access, Config, ConfigError, Memory, Message, Node, NodeId, NodeSet, PageId, ProtocolError,
};

use crate::world::TestMemory;

fn memory() -> TestMemory {
    TestMemory {
        values: vec![0; 4],
        rights: vec![Access::Read; 4],
        lost: vec![false; 4],
    }
}

const PEER: NodeId = NodeId(1);
const PAGE: PageId = PageId(2);
const UNKNOWN_PAGE: PageId = PageId(4);
const UNKNOWN_NODE: NodeId = NodeId(3);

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
fn invalid_messages_are_rejected() {
    let unsolicited = ProtocolError::Unasked {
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
    for (body, expected) in [
        (
            request(UNKNOWN_PAGE, PEER),
            ProtocolError::NoSuchPage(UNKNOWN_PAGE),
        ),
        (
            request(PAGE, UNKNOWN_NODE),
            ProtocolError::NoSuchNode(UNKNOWN_NODE),
        ),
        (give(PAGE, PEER, Some(7)), unsolicited),
        (
            give(UNKNOWN_PAGE, PEER, None),
            ProtocolError::NoSuchPage(UNKNOWN_PAGE),
        ),
        (
            give(PAGE, UNKNOWN_NODE, None),
            ProtocolError::NoSuchNode(UNKNOWN_NODE),
        ),
        (Body::Gone { page: PAGE }, unsolicited),
        (Body::Confirm { page: PAGE }, unsolicited),
        (
            Body::Fetch {
                to: UNKNOWN_NODE,
                grant: grant(PAGE, PEER),
            },
            ProtocolError::NoSuchNode(UNKNOWN_NODE),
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
            Body::Report(vec![report(UNKNOWN_PAGE)]),
            ProtocolError::NoSuchPage(UNKNOWN_PAGE),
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
            unsolicited,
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
            Err(expected),
            "{body:?}"
        );
        assert_eq!(node, before, "{body:?}");
    }
}

#[test]
fn node_declared_lost_by_a_peer_gets_excluded_error() {
    let mut node: Node<u8> = Node::new(Config::new(3, 4), NodeId(0)).unwrap();
    let message = Message {
        lost: NodeSet::EMPTY.with(NodeId(0)),
        body: Body::Goodbye,
    };
    let result = node.receive(0, PEER, message, &mut memory());
    assert_eq!(result, Err(ProtocolError::Excluded(PEER)));
}

#[test]
fn invalid_memory_configurations_are_rejected() {
    let new = |nodes, me| Node::<u8>::new(Config::new(nodes, 1), NodeId(me)).err();
    assert_eq!(new(0, 0), Some(ConfigError::Nodes(0)));
    assert_eq!(new(65, 0), Some(ConfigError::Nodes(65)));
    assert_eq!(new(2, 2), Some(ConfigError::NotOneOfThem(NodeId(2))));
    assert_eq!(new(64, 63), None);
}

impl Merge for TestMemory {
    fn changes(older: &u8, newer: &u8) -> Vec<Change> {
        let value = u64::from(*newer);
        (older != newer)
            .then_some(Change { place: 0, value })
            .into_iter()
            .collect()
    }

    fn merge(&mut self, page: PageId, changes: &[Change]) -> bool {
        let is_in_range = changes.iter().all(|change| change.place == 0);
        for change in changes.iter().filter(|_| is_in_range) {
            self.values[page.0 as usize] = u8::try_from(change.value).unwrap();
        }
        is_in_range
    }
}

#[test]
fn invalid_release_messages_are_rejected() {
    let home = ReleaseNode::<u8>::new(Config::new(3, 4), NodeId(0)).unwrap();
    let is_mine = |page: &PageId| {
        let read = ReleaseMessage::Read(*page);
        home.clone().receive(PEER, read, &mut memory()).is_ok()
    };
    let mine = (0..4).map(PageId).find(is_mine).expect("a page at home");
    let change = Change { place: 1, value: 1 };
    let unsolicited = ProtocolError::Unasked {
        from: PEER,
        page: mine,
    };
    for (message, expected) in [
        (
            ReleaseMessage::Read(UNKNOWN_PAGE),
            ProtocolError::NoSuchPage(UNKNOWN_PAGE),
        ),
        (ReleaseMessage::Copy(mine, 7), unsolicited),
        (ReleaseMessage::Changes(mine, vec![change]), unsolicited),
        (ReleaseMessage::Merged(mine), unsolicited),
        (ReleaseMessage::Changed(1, vec![mine]), unsolicited),
    ] {
        let (mut node, mut memory) = (home.clone(), memory());
        assert_eq!(
            node.receive(PEER, message.clone(), &mut memory),
            Err(expected),
            "{message:?}"
        );
        assert_eq!((node, memory.load(mine)), (home.clone(), 0), "{message:?}");
    }
}
