//! Nodes, a network that may reorder messages, and threads with small programs. Every possible next
//! step can be listed.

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

/// The memory of one node: a small number for each page.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct Cells {
    pub(crate) values: Vec<u8>,
    pub(crate) rights: Vec<Access>,
    pub(crate) lost: Vec<bool>,
}

impl Memory for Cells {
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
    pub(crate) memory: Cells,
    pub(crate) program: Vec<Op>,
}

/// One possible event.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Step {
    Run(usize),
    Deliver(usize),
    /// Messages of a crashed node are lost with it.
    Vanish(usize),
    Tick(usize),
    Crash(usize),
    Notice(usize, usize),
}

/// The whole system. `None` is a node that crashed or left.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct World {
    pub(crate) machines: Vec<Option<Machine>>,
    pub(crate) network: Vec<(usize, usize, Message<u8>)>,
    /// The last value written to each page.
    truth: Vec<u8>,
    next_value: u8,
    /// With copies: all writes (node, page), whose values are their indices, counted from 1; and
    /// for each node the range of its writes at which it can have stopped, according to what others
    /// have read.
    writes: Vec<(usize, usize)>,
    stops: Vec<(u8, u8)>,
    pub(crate) crashes: u8,
    /// Without a crash, no page may be lost.
    pub(crate) may_lose: bool,
    /// Messages that nodes reject are dropped, and only the memory is checked.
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
                memory: Cells {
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
            truth: vec![0; pages],
            next_value: 1,
            writes: Vec::new(),
            stops: vec![(0, u8::MAX); if config.copies > 1 { programs.len() } else { 0 }],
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

    /// All possible next events.
    pub(crate) fn steps(&self) -> Vec<Step> {
        let mut steps = Vec::new();
        for (here, machine) in self.machines.iter().enumerate() {
            let Some(machine) = machine else { continue };
            if !machine.program.is_empty() {
                steps.push(Step::Run(here));
            }
            // Pages are held for long enough to use them once.
            if machine.node.next_deadline().is_some() && !machine.can_run() {
                steps.push(Step::Tick(here));
            }
            if self.crashes > 0 {
                steps.push(Step::Crash(here));
            }
            for (there, other) in self.machines.iter().enumerate() {
                let is_known = machine.node.lost_nodes().contains(name(there));
                if other.is_none() && !is_known {
                    steps.push(Step::Notice(here, there));
                }
            }
        }
        for (place, &(from, to, _)) in self.network.iter().enumerate() {
            let is_between = |message: &&(usize, usize, _)| (message.0, message.1) == (from, to);
            let (before, after) = (&self.network[..place], &self.network[place + 1..]);
            if !self.is_ordered || !before.iter().any(|message| is_between(&message)) {
                steps.push(Step::Deliver(place));
            }
            // The latest messages are lost first.
            let is_last = !self.is_ordered || !after.iter().any(|message| is_between(&message));
            if is_last && self.machines[from].is_none() {
                steps.push(Step::Vanish(place));
            }
        }
        steps
    }

    /// Executes an event. The error names the violated guarantee.
    pub(crate) fn apply(&mut self, step: Step) -> Result<(), String> {
        match step {
            Step::Run(here) => self.run(here)?,
            Step::Deliver(place) => {
                let (from, to, message) = self.network.remove(place);
                self.on(to, |node, memory| {
                    node.receive(0, name(from), message, memory)
                })?;
            }
            Step::Vanish(place) => drop(self.network.remove(place)),
            Step::Tick(here) => self.on(here, |node, memory| node.tick(1, memory))?,
            Step::Crash(here) => {
                self.crashes -= 1;
                self.remove(here);
            }
            Step::Notice(here, there) => {
                self.on(here, |node, memory| node.down(0, name(there), memory))?;
            }
        }
        self.check()
    }

    fn remove(&mut self, here: usize) {
        self.machines[here] = None;
        self.network.retain(|&(_, to, _)| to != here);
    }

    fn run(&mut self, here: usize) -> Result<(), String> {
        let Some(machine) = self.machines[here].as_mut() else {
            return Ok(());
        };
        let op = machine.program[0];
        if op == Op::Leave {
            if machine.node.has_left() {
                self.remove(here);
                return Ok(());
            }
            return self.on(here, |node, memory| node.leave(0, memory));
        }
        let (page, access) = op.needs();
        if !machine.can_run() {
            return self.on(here, |node, memory| {
                node.fault(0, PageId(page), access, memory)
            });
        }
        machine.program.remove(0);
        let page = page as usize;
        if access == Access::Write {
            machine.memory.values[page] = self.next_value;
            self.truth[page] = self.next_value;
            self.next_value += 1;
            if !self.stops.is_empty() {
                self.writes.push((here, page));
            }
        } else if !self.stops.is_empty() {
            let value = machine.memory.values[page];
            return self.check_read(here, page, value);
        } else if machine.memory.values[page] != self.truth[page] {
            let (read, written) = (machine.memory.values[page], self.truth[page]);
            return Err(format!(
                "node {here} reads {read} in page {page}, not {written}"
            ));
        }
        Ok(())
    }

    /// After a crash a page may be older than its last write, if the node that wrote it is lost,
    /// and if there is one time at which that node could have stopped that explains all values ever
    /// read from it.
    fn check_read(&mut self, here: usize, page: usize, value: u8) -> Result<(), String> {
        let mut writes = (1..).zip(&self.writes).filter(|(_, write)| write.1 == page);
        let later = writes.clone().find(|&(written, _)| written > value);
        if let Some((next, &(writer, _))) = later {
            let stop = &mut self.stops[writer].1;
            *stop = next.min(*stop);
            if self.machines[writer].is_some() {
                return Err(format!(
                    "node {here} reads {value} in page {page}, not {next}"
                ));
            }
        }
        let read = writes.find(|&(written, write)| written == value && write.0 != here);
        if let Some((_, &(writer, _))) = read {
            let seen = &mut self.stops[writer].0;
            *seen = value.max(*seen);
        }
        match self.stops.iter().position(|(seen, stop)| seen >= stop) {
            Some(node) => Err(format!(
                "node {node} stops at two moments: {:?}",
                self.stops
            )),
            None => Ok(()),
        }
    }

    fn on(
        &mut self,
        here: usize,
        act: impl FnOnce(&mut Node<u8>, &mut Cells) -> Result<(), page_dsm::ProtocolError>,
    ) -> Result<(), String> {
        let Some(machine) = self.machines[here].as_mut() else {
            return Ok(());
        };
        let acted = act(&mut machine.node, &mut machine.memory);
        if !self.drops_errors {
            acted.map_err(|error| format!("{here}: {error}"))?;
        }
        for (to, message) in machine.node.messages().collect::<Vec<_>>() {
            let to = usize::from(to.0);
            if self.machines[to].is_some() {
                self.network.push((here, to, message));
            }
        }
        if self.is_ordered {
            self.network.sort_by_key(|&(from, to, _)| (from, to));
        } else {
            self.network.sort_by_cached_key(fingerprint);
        }
        Ok(())
    }

    /// One writer or many readers, and no loss without a reason.
    fn check(&self) -> Result<(), String> {
        for machine in self.machines.iter().flatten() {
            let needs_memory = machine.program.first().is_some_and(|op| *op != Op::Leave);
            if needs_memory && !self.may_lose && machine.memory.lost.contains(&true) {
                return Err("a page is lost without a crash".into());
            }
        }
        for page in 0..self.truth.len() {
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

    /// Whether every remaining thread has completed its program: only a lost page may block one.
    pub(crate) fn is_done(&self) -> bool {
        let mut machines = self.machines.iter().flatten();
        machines.all(|machine| match machine.program.first() {
            None => true,
            Some(Op::Leave) => false,
            Some(op) => machine.memory.lost[op.needs().0 as usize],
        })
    }
}

impl Machine {
    fn can_run(&self) -> bool {
        match self.program.first() {
            None | Some(Op::Leave) => false,
            Some(op) => self.memory.rights[op.needs().0 as usize] >= op.needs().1,
        }
    }
}

impl Op {
    fn needs(self) -> (u32, Access) {
        match self {
            Self::Read(page) => (page, Access::Read),
            Self::Write(page) => (page, Access::Write),
            Self::Leave => unreachable!("no page is needed to leave"),
        }
    }
}

pub(crate) fn name(place: usize) -> NodeId {
    NodeId(u8::try_from(place).unwrap())
}

pub(crate) fn fingerprint(value: &impl Hash) -> u64 {
    let mut hasher = rustc_hash::FxHasher::default();
    value.hash(&mut hasher);
    hasher.finish()
}

/// Xorshift (Marsaglia 2003): a schedule is its seed.
pub(crate) struct Random(pub(crate) u64);

impl Random {
    pub(crate) fn below(&mut self, limit: usize) -> usize {
        usize::try_from(seeded_rng::xorshift64(&mut self.0) >> 20).unwrap() % limit
    }
}
