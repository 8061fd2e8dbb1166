//! Random messages must not make a node panic or address an invalid peer.

use page_dsm::internal::{Change, ReleaseMessage, ReleaseNode, SavedPage};
use page_dsm::protocol::{Body, Grant, Report};
use page_dsm::{Access, Config, Manager, Message, Node, NodeId, NodeSet, PageId, Placement};

use crate::world::{Random, TestMemory};

impl Random {
    fn page(&mut self) -> PageId {
        PageId(u32::try_from(self.below(4)).unwrap())
    }

    fn node(&mut self) -> NodeId {
        NodeId(u8::try_from(self.below(5)).unwrap())
    }

    fn next_bool(&mut self) -> bool {
        self.below(2) == 0
    }

    fn boundary_number(&mut self) -> u64 {
        [0, 1, 2, 3, u64::MAX][self.below(5)]
    }

    fn nodes(&mut self) -> NodeSet {
        (0..self.below(3)).map(|_| self.node()).collect()
    }

    fn saved_page(&mut self) -> SavedPage<u8> {
        SavedPage {
            page: self.page(),
            version: self.boundary_number(),
            contents: 9,
        }
    }

    fn grant(&mut self) -> Grant {
        Grant {
            page: self.page(),
            write: self.next_bool(),
            version: self.boundary_number(),
            copies: self.nodes(),
            manager: self.node(),
        }
    }

    fn report(&mut self, page: PageId) -> Report {
        Report {
            page,
            version: self.boundary_number(),
            access: [Access::None, Access::Read, Access::Write][self.below(3)],
            owns: self.next_bool(),
            taker: self.next_bool().then(|| self.node()),
            batch: self.next_bool().then(|| self.boundary_number()),
        }
    }

    fn body(&mut self) -> Body<u8> {
        let page = self.page();
        match self.below(15) {
            0 => Body::Request {
                page,
                write: self.next_bool(),
                origin: self.node(),
                since: self.boundary_number(),
            },
            1 => Body::Fetch {
                to: self.node(),
                grant: self.grant(),
            },
            2 | 3 => Body::Give {
                grant: self.grant(),
                contents: self.next_bool().then_some(9),
            },
            4 => Body::Invalidate {
                page,
                writer: self.node(),
                version: self.boundary_number(),
            },
            5 => Body::Gone { page },
            6 => Body::Confirm { page },
            7 => Body::Offer { page },
            8 => Body::Keep {
                batch: self.boundary_number(),
                pages: vec![self.saved_page()],
            },
            9 => Body::Kept {
                batch: self.boundary_number(),
            },
            13 => Body::Heard,
            10 => Body::Decline { page },
            11 => Body::Farewell {
                pages: self.boundary_number(),
            },
            12 => Body::Report(
                (0..3)
                    .map(PageId)
                    .filter(|_| self.next_bool())
                    .map(|page| Random(7).report(page))
                    .collect(),
            ),
            _ => Body::Verdict {
                lost: Vec::new(),
                restored: vec![(page, self.boundary_number())],
            },
        }
    }

    fn release_message(&mut self) -> ReleaseMessage<u8> {
        let page = self.page();
        let change = Change {
            place: u32::try_from(self.below(2)).unwrap(),
            value: 3,
        };
        match self.below(6) {
            0 => ReleaseMessage::Read(page),
            1 => ReleaseMessage::Copy(page, 9),
            2 => ReleaseMessage::Changes(page, vec![change]),
            3 => ReleaseMessage::Merged(page),
            4 => ReleaseMessage::Since(self.boundary_number()),
            _ => ReleaseMessage::Changed(self.boundary_number(), vec![page]),
        }
    }
}

fn memory() -> TestMemory {
    TestMemory {
        values: vec![0; 3],
        rights: vec![Access::Read; 3],
        lost: vec![false; 3],
    }
}

#[test]
fn random_messages_do_not_panic() {
    for seed in 1..4000 {
        let mut random = Random(seed * 0x9e37_79b9);
        let spread = Placement::Hashed;
        let config = Config {
            manager: [Manager::Fixed(spread), Manager::Dynamic(spread)][random.below(2)],
            copies: 1 + u8::try_from(random.below(2)).unwrap(),
            ..Config::new(4, 3)
        };
        let (mut node, mut memory) = (Node::new(config, NodeId(0)).unwrap(), memory());
        for _ in 0..60 {
            let access = [Access::Read, Access::Write][random.below(2)];
            // Ignore the result, because most random messages are expected to cause an error.
            let _ = match random.below(12) {
                0 => node.fault(0, random.page(), access, &mut memory),
                1 if random.below(8) == 0 => node.peer_down(0, random.node(), &mut memory),
                2 if random.below(8) == 0 => node.leave(0, &mut memory),
                _ => {
                    let (lost, body) = (node.lost_nodes(), random.body());
                    node.receive(0, random.node(), Message { lost, body }, &mut memory)
                }
            };
            let misaddressed = node.messages().find(|(to, _)| to.0 >= 4 || to.0 == 0);
            assert_eq!(misaddressed, None, "seed {seed}");
        }
    }
}

#[test]
fn random_release_messages_do_not_panic() {
    for seed in 1..4000 {
        let mut random = Random(seed * 0x9e37_79b9);
        let mut node = ReleaseNode::new(Config::new(4, 3), NodeId(0)).unwrap();
        let mut memory = memory();
        for _ in 0..60 {
            let access = [Access::Read, Access::Write][random.below(2)];
            match random.below(10) {
                0 | 1 => drop(node.fault(random.page(), access, &mut memory)),
                2 => node.release(&mut memory),
                3 => node.acquire(),
                4 if random.below(8) == 0 => node.peer_down(NodeId(1), &mut memory),
                _ => drop(node.receive(random.node(), random.release_message(), &mut memory)),
            }
            assert!(node.messages().all(|(to, _)| to.0 < 4), "seed {seed}");
        }
    }
}
