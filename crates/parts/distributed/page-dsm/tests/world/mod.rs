//! A simulated system for model checking. It consists of nodes that run small programs and a
//! network that may reorder messages, and it can enumerate every possible next step.

use std::hash::{Hash, Hasher};

use page_dsm::{Access, Config, Memory, Message, Node, NodeId, PageId};

/// The next action of a thread.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum Op {
    Read(u32),
    /// Writes a unique value.
    Write(u32),
    /// Hands all pages over and leaves; the last action of a node.
    Leave,
}

/// The memory of one node, in which each page holds a single byte.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct TestMemory {
    pub(crate) values: Vec<u8>,
    pub(crate) rights: Vec<Access>,
    pub(crate) lost: Vec<bool>,
}

impl Memory for TestMemory {
    type Page = u8;

    fn load(&mut self, page: PageId) -> u8 {
        self.values[page.0 as usize]
    }

    fn store(&mut self, page: PageId, contents: u8) {
        assert_eq!(
            self.rights[page.0 as usize],
            Access::None,
            "a page changes while it is read"
        );
        self.values[page.0 as usize] = contents;
    }

    fn allow(&mut self, page: PageId, access: Access) {
        self.rights[page.0 as usize] = access;
    }

    fn lose(&mut self, page: PageId) {
        self.lost[page.0 as usize] = true;
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct Machine {
    pub(crate) node: Node<u8>,
    pub(crate) memory: TestMemory,
    pub(crate) program: Vec<Op>,
}

/// One possible event.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Step {
    Run(usize),
    Deliver(usize),
    /// Drops an in-flight message whose sender has crashed.
    DropMessage(usize),
    Tick(usize),
    Crash(usize),
    DetectFailure(usize, usize),
}

/// The state of the whole system. An entry of `machines` is `None` if that node has crashed or
/// left.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct World {
    pub(crate) machines: Vec<Option<Machine>>,
    pub(crate) network: Vec<(usize, usize, Message<u8>)>,
    /// The last value written to each page.
    latest_values: Vec<u8>,
    next_value: u8,
    /// The `(node, page)` of each write, which is tracked only with replication. The n-th write
    /// stores the value n. `crash_bounds` bounds the point in this sequence at which each node may
    /// have crashed, given what other nodes have read.
    writes: Vec<(usize, usize)>,
    crash_bounds: Vec<(u8, u8)>,
    pub(crate) crashes: u8,
    /// Whether losing a page is acceptable. It never is without a crash.
    pub(crate) may_lose: bool,
    /// Whether to ignore protocol errors and check only the memory invariants.
    pub(crate) drops_errors: bool,
    /// Messages between the same two nodes keep their order.
    pub(crate) is_ordered: bool,
}

impl World {
    pub(crate) fn new(config: &Config, programs: &[&[Op]], crashes: u8) -> Self {
        let pages = config.pages as usize;
        let machine = |(me, program): (u8, &&[Op])| {
            Some(Machine {
                node: Node::new(config.clone(), NodeId(me)).unwrap(),
                memory: TestMemory {
                    values: vec![0; pages],
                    rights: vec![Access::Read; pages],
                    lost: vec![false; pages],
                },
                program: program.to_vec(),
            })
        };
        Self {
            machines: (0..).zip(programs).map(machine).collect(),
            network: Vec::new(),
            latest_values: vec![0; pages],
            next_value: 1,
            writes: Vec::new(),
            crash_bounds: vec![(0, u8::MAX); if config.copies > 1 { programs.len() } else { 0 }],
            crashes,
            may_lose: crashes > 0,
            drops_errors: false,
            is_ordered: false,
        }
    }

    /// Makes the network deliver messages in order, as sockets do.
    pub(crate) fn in_order(mut self) -> Self {
        self.is_ordered = true;
        for machine in self.machines.iter_mut().flatten() {
            machine.node = machine.node.clone().in_order();
        }
        self
    }

    /// Returns all steps that are possible in the current state.
    pub(crate) fn steps(&self) -> Vec<Step> {
        let mut steps = Vec::new();
        for (id, machine) in self.machines.iter().enumerate() {
            let Some(machine) = machine else { continue };
            if !machine.program.is_empty() {
                steps.push(Step::Run(id));
            }
            // Let the hold timer fire only when the thread is blocked or has finished, so that the
            // thread uses each page at least once before the page is revoked.
            if machine.node.next_deadline().is_some() && !machine.can_run() {
                steps.push(Step::Tick(id));
            }
            if self.crashes > 0 {
                steps.push(Step::Crash(id));
            }
            for (peer, other) in self.machines.iter().enumerate() {
                let is_known = machine.node.lost_nodes().contains(node_id(peer));
                if other.is_none() && !is_known {
                    steps.push(Step::DetectFailure(id, peer));
                }
            }
        }
        for (index, &(from, to, _)) in self.network.iter().enumerate() {
            let is_between = |message: &&(usize, usize, _)| (message.0, message.1) == (from, to);
            let (before, after) = (&self.network[..index], &self.network[index + 1..]);
            if !self.is_ordered || !before.iter().any(|message| is_between(&message)) {
                steps.push(Step::Deliver(index));
            }
            // On an ordered channel, only the most recently sent message can be dropped.
            let is_last = !self.is_ordered || !after.iter().any(|message| is_between(&message));
            if is_last && self.machines[from].is_none() {
                steps.push(Step::DropMessage(index));
            }
        }
        steps
    }

    /// Executes an event. The error names the violated guarantee.
    pub(crate) fn apply(&mut self, step: Step) -> Result<(), String> {
        match step {
            Step::Run(id) => self.run(id)?,
            Step::Deliver(index) => {
                let (from, to, message) = self.network.remove(index);
                self.with_node(to, |node, memory| {
                    node.receive(0, node_id(from), message, memory)
                })?;
            }
            Step::DropMessage(index) => drop(self.network.remove(index)),
            Step::Tick(id) => self.with_node(id, |node, memory| node.tick(1, memory))?,
            Step::Crash(id) => {
                self.crashes -= 1;
                self.remove(id);
            }
            Step::DetectFailure(id, peer) => {
                self.with_node(id, |node, memory| node.peer_down(0, node_id(peer), memory))?;
            }
        }
        self.check()
    }

    fn remove(&mut self, id: usize) {
        self.machines[id] = None;
        self.network.retain(|&(_, to, _)| to != id);
    }

    fn run(&mut self, id: usize) -> Result<(), String> {
        let Some(machine) = self.machines[id].as_mut() else {
            return Ok(());
        };
        let op = machine.program[0];
        if op == Op::Leave {
            if machine.node.has_left() {
                self.remove(id);
                return Ok(());
            }
            return self.with_node(id, |node, memory| node.leave(0, memory));
        }
        let (page, access) = op.required_access();
        if !machine.can_run() {
            return self.with_node(id, |node, memory| {
                node.fault(0, PageId(page), access, memory)
            });
        }
        machine.program.remove(0);
        let page = page as usize;
        if access == Access::Write {
            machine.memory.values[page] = self.next_value;
            self.latest_values[page] = self.next_value;
            self.next_value += 1;
            if !self.crash_bounds.is_empty() {
                self.writes.push((id, page));
            }
        } else if !self.crash_bounds.is_empty() {
            let value = machine.memory.values[page];
            return self.check_read(id, page, value);
        } else if machine.memory.values[page] != self.latest_values[page] {
            let (read, written) = (machine.memory.values[page], self.latest_values[page]);
            return Err(format!(
                "node {id} reads {read} in page {page}, not {written}"
            ));
        }
        Ok(())
    }

    /// Checks a read under replication. A stale value is allowed only if the newer write's node has
    /// crashed, and a single crash point explains all reads of that node's writes.
    fn check_read(&mut self, id: usize, page: usize, value: u8) -> Result<(), String> {
        let mut writes = (1..).zip(&self.writes).filter(|(_, write)| write.1 == page);
        let later = writes.clone().find(|&(written, _)| written > value);
        if let Some((next, &(writer, _))) = later {
            let stop = &mut self.crash_bounds[writer].1;
            *stop = next.min(*stop);
            if self.machines[writer].is_some() {
                return Err(format!(
                    "node {id} reads {value} in page {page}, not {next}"
                ));
            }
        }
        let read = writes.find(|&(written, write)| written == value && write.0 != id);
        if let Some((_, &(writer, _))) = read {
            let seen = &mut self.crash_bounds[writer].0;
            *seen = value.max(*seen);
        }
        match self
            .crash_bounds
            .iter()
            .position(|(seen, stop)| seen >= stop)
        {
            Some(node) => Err(format!(
                "node {node} stops at two moments: {:?}",
                self.crash_bounds
            )),
            None => Ok(()),
        }
    }

    fn with_node(
        &mut self,
        id: usize,
        act: impl FnOnce(&mut Node<u8>, &mut TestMemory) -> Result<(), page_dsm::ProtocolError>,
    ) -> Result<(), String> {
        let Some(machine) = self.machines[id].as_mut() else {
            return Ok(());
        };
        let result = act(&mut machine.node, &mut machine.memory);
        if !self.drops_errors {
            result.map_err(|error| format!("{id}: {error}"))?;
        }
        for (to, message) in machine.node.messages().collect::<Vec<_>>() {
            let to = usize::from(to.0);
            if self.machines[to].is_some() {
                self.network.push((id, to, message));
            }
        }
        // A canonical order lets the search recognize equivalent states.
        if self.is_ordered {
            self.network.sort_by_key(|&(from, to, _)| (from, to));
        } else {
            self.network.sort_by_cached_key(fingerprint);
        }
        Ok(())
    }

    /// Checks that each page has one writer or only readers, and that none is lost unexpectedly.
    fn check(&self) -> Result<(), String> {
        for machine in self.machines.iter().flatten() {
            let needs_memory = machine.program.first().is_some_and(|op| *op != Op::Leave);
            if needs_memory && !self.may_lose && machine.memory.lost.contains(&true) {
                return Err("a page is lost without a crash".into());
            }
        }
        for page in 0..self.latest_values.len() {
            let rights = self
                .machines
                .iter()
                .flatten()
                .map(|machine| machine.memory.rights[page]);
            let users = rights
                .clone()
                .filter(|&access| access > Access::None)
                .count();
            let writers = rights.filter(|&access| access == Access::Write).count();
            if writers > 1 || (writers == 1 && users > 1) {
                return Err(format!(
                    "page {page} has {writers} writers and {users} users"
                ));
            }
        }
        Ok(())
    }

    /// Returns whether every surviving thread has either finished its program or is blocked on a
    /// lost page.
    pub(crate) fn is_done(&self) -> bool {
        let mut machines = self.machines.iter().flatten();
        machines.all(|machine| match machine.program.first() {
            None => true,
            Some(Op::Leave) => false,
            Some(op) => machine.memory.lost[op.required_access().0 as usize],
        })
    }
}

impl Machine {
    fn can_run(&self) -> bool {
        match self.program.first() {
            None | Some(Op::Leave) => false,
            Some(op) => {
                self.memory.rights[op.required_access().0 as usize] >= op.required_access().1
            }
        }
    }
}

impl Op {
    fn required_access(self) -> (u32, Access) {
        match self {
            Self::Read(page) => (page, Access::Read),
            Self::Write(page) => (page, Access::Write),
            Self::Leave => unreachable!("no page is needed to leave"),
        }
    }
}

pub(crate) fn node_id(index: usize) -> NodeId {
    NodeId(u8::try_from(index).unwrap())
}

pub(crate) fn fingerprint(value: &impl Hash) -> u64 {
    let mut hasher = rustc_hash::FxHasher::default();
    value.hash(&mut hasher);
    hasher.finish()
}

/// A seeded xorshift generator (Marsaglia 2003).
pub(crate) struct Random(pub(crate) u64);

impl Random {
    pub(crate) fn below(&mut self, limit: usize) -> usize {
        usize::try_from(seeded_rng::xorshift64(&mut self.0) >> 20).unwrap() % limit
    }
}
