//! A model of two hosts, a connection, a fence and a guest. Each page holds the sequence number of
//! the last write to it.

use std::collections::VecDeque;
use std::fmt::Arguments;

use live_migration::{
    Accepts, Batch, Config, Destination, DestinationAction, DestinationEvent, DestinationPhase,
    Features, Layout, Message, PageRange, PageSet, Section, Source, SourceAction, SourceEvent,
    SourcePhase,
};

/// How many more times each kind of event may occur. This keeps the state space finite.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) struct Budget {
    pub(crate) cuts: u8,
    pub(crate) kills: u8,
    pub(crate) writes: u8,
    pub(crate) ticks: u8,
    pub(crate) restarts: u8,
    /// Number of times that the destination cannot open the disks.
    pub(crate) refusals: u8,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
enum Frame {
    Message(u32, Message),
    Pages(u32, Batch, Vec<u8>),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Side {
    Source,
    Destination,
}

/// An operation of a host, whose result is reported to its state machine.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
enum Job {
    Tell(DestinationEvent),
    Write(u32, u32, Vec<(u64, u8)>, bool),
    AskFence,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct World {
    accepts: Accepts,
    source: Option<Source>,
    destination: Option<Destination>,
    /// Whether the connection is actually up.
    link: bool,
    /// Whether each side believes that it is connected.
    told: [bool; 2],
    to_destination: Vec<VecDeque<Frame>>,
    to_source: VecDeque<(u32, Message)>,
    source_jobs: VecDeque<Option<SourceEvent>>,
    jobs: VecDeque<Job>,
    runs: [bool; 2],
    memory: [Vec<u8>; 2],
    /// The pages that are present at the destination.
    present: PageSet,
    dirty: PageSet,
    /// The memory as the guest wrote it, and its number of writes: the state of its vCPU.
    truth: Vec<u8>,
    writes: u8,
    loaded: Option<u8>,
    fence: Option<Side>,
    fenced: bool,
    /// Which sides have the disks open: both at once would corrupt them.
    disks: [bool; 2],
    ran_there: bool,
    /// The destination was killed, though another may have replaced it.
    killed: bool,
    /// The epoch of the latest connection over which the destination reported that it has prepared.
    prepared: u32,
    budget: Budget,
}

fn ranges(pages: &[PageRange]) -> impl Iterator<Item = u64> + '_ {
    pages.iter().flat_map(|range| range.pages())
}

fn page_index(page: u64) -> usize {
    usize::try_from(page).unwrap()
}

impl World {
    pub(crate) fn new(config: Config, pages: u64, channels: u16, budget: Budget) -> Self {
        let layout = Layout {
            pages,
            page_size: 4096,
            machine: 7,
        };
        let fenced = config.fence;
        let accepts = Accepts::new(layout);
        let accepts = if fenced {
            accepts.with_fence()
        } else {
            accepts
        };
        assert!(accepts.features.has(Features::POST_COPY));
        let memory: Vec<u8> = (0..pages)
            .map(|page| 100 + u8::try_from(page).unwrap())
            .collect();
        Self {
            accepts,
            source: Some(Source::new(config, layout, 1).unwrap()),
            destination: Some(Destination::new(accepts).taking_over()),
            link: false,
            told: [false; 2],
            to_destination: vec![VecDeque::new(); channels.into()],
            to_source: VecDeque::new(),
            source_jobs: VecDeque::new(),
            jobs: VecDeque::new(),
            runs: [true, false],
            memory: [memory.clone(), vec![0; memory.len()]],
            present: PageSet::full(pages),
            dirty: PageSet::new(pages),
            truth: memory,
            writes: 0,
            loaded: None,
            fence: None,
            fenced,
            disks: [true, false],
            ran_there: false,
            killed: false,
            prepared: 0,
            budget,
        }
    }

    /// Makes the source wait until the destination has prepared.
    pub(crate) fn with_preparation(mut self) -> Self {
        self.source.as_mut().unwrap().wait_for_preparation(1);
        self
    }

    /// Checks the safety invariants: the guest never runs on both sides, and its memory and vCPU
    /// state are preserved.
    pub(crate) fn check(&self) -> Result<(), &'static str> {
        if self.runs == [true; 2] {
            return Err("the guest runs twice");
        }
        if self.disks == [true; 2] {
            return Err("both sides have the disks");
        }
        if (0..2).any(|side| self.runs[side] && !self.disks[side]) {
            return Err("the guest runs without its disks");
        }
        let same = |side: usize, page: &u64| {
            self.memory[side][page_index(*page)] == self.truth[page_index(*page)]
        };
        let pages = 0..self.truth.len() as u64;
        if self.runs[0] && !pages.clone().all(|page| same(0, &page)) {
            return Err("the guest runs at the source with old memory");
        }
        if self.runs[1]
            && !pages
                .filter(|&page| self.present.contains(page))
                .all(|page| same(1, &page))
        {
            return Err("the guest runs at the destination with other memory");
        }
        match &self.destination {
            Some(destination) if self.runs[1] => {
                let missing = destination
                    .missing()
                    .iter()
                    .all(|page| !self.present.contains(page));
                let all =
                    destination.missing().len() + self.present.len() == self.truth.len() as u64;
                if missing && all {
                    Ok(())
                } else {
                    Err("the destination errs about what is missing")
                }
            }
            _ => Ok(()),
        }
    }

    /// The guest runs at the destination, and no longer needs the source.
    pub(crate) fn has_moved(&self) -> bool {
        let source = self.source.as_ref().map(Source::phase);
        let over = matches!(source, None | Some(SourcePhase::Done));
        self.runs[1] && self.present.len() == self.truth.len() as u64 && over
    }

    /// The guest runs at the source, and the migration is over.
    pub(crate) fn ended_at_source(&self) -> bool {
        let phase = self.source.as_ref().map(Source::phase);
        self.runs[0]
            && (matches!(phase, Some(SourcePhase::Failed(_))) || self.destination.is_none())
    }

    /// Whether the side that holds the guest, or pages that it still needs, was killed.
    pub(crate) fn is_lost(&self) -> bool {
        let source = self.source.is_none()
            && !(self.runs[1] && self.present.len() == self.truth.len() as u64);
        let destination = self.killed && self.ran_there;
        source || destination
    }

    /// All possible next events, with their names if `named` is set.
    pub(crate) fn next(&self, named: bool) -> Vec<(String, Self)> {
        let mut all = Vec::new();
        let mut add = |label: Arguments<'_>, change: &dyn Fn(&mut Self)| {
            let mut next = self.clone();
            change(&mut next);
            let label = if named {
                label.to_string()
            } else {
                String::new()
            };
            all.push((label, next));
        };
        for (channel, queue) in self.to_destination.iter().enumerate() {
            let greeting = matches!(queue.front(), Some(Frame::Message(_, Message::Hello(_))));
            // A new connection starts only after all writes from the previous one have finished.
            let waits = greeting && self.is_writing();
            if !queue.is_empty() && !waits {
                add(format_args!("destination gets {:?}", queue[0]), &|world| {
                    world.deliver(channel);
                });
            }
        }
        if let Some((epoch, message)) = self.to_source.front() {
            add(format_args!("source gets {message:?}"), &|world| {
                world.to_source.pop_front();
                world.source(SourceEvent::Message {
                    epoch: *epoch,
                    message: message.clone(),
                });
            });
        }
        let source = self.source.as_ref();
        let epoch = source.map_or(self.prepared, |source| source.hello(0).epoch);
        let prepared = self
            .destination
            .as_ref()
            .and_then(Destination::prepared_ahead);
        if let Some(message) = prepared.filter(|_| self.link && self.prepared != epoch) {
            add(format_args!("destination has prepared"), &|world| {
                world.prepared = epoch;
                world.to_source.push_back((epoch, message.clone()));
            });
        }
        if let Some(job) = self.source_jobs.front() {
            add(format_args!("source does {job:?}"), &|world| {
                world.source_job();
            });
        }
        for (index, job) in self.jobs.iter().enumerate() {
            add(format_args!("destination does {job:?}"), &|world| {
                world.job(index);
            });
            if *job == Job::AskFence && self.budget.refusals > 0 {
                add(
                    format_args!("destination cannot have the disks"),
                    &|world| {
                        world.budget.refusals -= 1;
                        world.jobs.remove(index);
                        world.destination(DestinationEvent::Fence(false));
                    },
                );
            }
        }
        self.link_changes(&mut add);
        self.inject_faults(&mut add);
        for page in 0..self.truth.len() as u64 {
            if self.budget.writes > 0 && self.runs != [false; 2] {
                add(format_args!("the guest writes {page}"), &|world| {
                    world.write(page);
                });
            }
        }
        all
    }

    fn link_changes(&self, add: &mut impl FnMut(Arguments<'_>, &dyn Fn(&mut Self))) {
        if !self.link && self.told[0] {
            add(format_args!("source sees the cut"), &|world| {
                world.told[0] = false;
                world.source(SourceEvent::LinkDown);
            });
        }
        if !self.link && self.told[1] && !self.is_writing() {
            add(format_args!("destination sees the cut"), &|world| {
                world.told[1] = false;
                world.destination(DestinationEvent::LinkDown);
            });
        }
        let wants = self.source.as_ref().is_some_and(Source::wants_link);
        let epoch = self
            .source
            .as_ref()
            .map_or(0, |source| source.hello(0).epoch);
        if self.told == [false; 2] && wants && self.destination.is_some() && epoch < 5 {
            add(format_args!("connect"), &|world| {
                world.link = true;
                world.told = [true; 2];
                let channels = u16::try_from(world.to_destination.len()).unwrap();
                world.source(SourceEvent::LinkUp { channels });
            });
        }
    }

    fn inject_faults(&self, add: &mut impl FnMut(Arguments<'_>, &dyn Fn(&mut Self))) {
        if self.budget.cuts > 0 && self.link {
            add(format_args!("CUT"), &|world| {
                world.budget.cuts -= 1;
                world.cut_link();
            });
        }
        if self.budget.kills > 0 && self.source.is_some() && self.destination.is_some() {
            add(format_args!("KILL SOURCE"), &|world| {
                world.budget.kills -= 1;
                world.cut_link();
                (world.source, world.runs[0], world.told[0]) = (None, false, false);
                world.disks[0] = false;
                world.source_jobs.clear();
            });
            add(format_args!("KILL DESTINATION"), &|world| {
                world.budget.kills -= 1;
                world.cut_link();
                (world.destination, world.runs[1], world.told[1]) = (None, false, false);
                world.disks[1] = false;
                world.killed = true;
                world.jobs.clear();
            });
        }
        if self.budget.restarts > 0 && self.killed {
            add(format_args!("another destination starts"), &|world| {
                world.budget.restarts -= 1;
                world.destination = Some(Destination::new(world.accepts).taking_over());
                world.present = PageSet::full(world.truth.len() as u64);
                world.memory[1].fill(0);
                world.loaded = None;
            });
        }
        let deadline = self.source.as_ref().and_then(Source::next_deadline);
        // Only timeouts of a connected source count against the budget. A disconnected source may
        // always time out, because a lost connection may stay down indefinitely.
        let patient = self.told[0] && self.budget.ticks == 0;
        if let Some(deadline) = deadline.filter(|_| !patient) {
            add(format_args!("source loses patience"), &|world| {
                world.budget.ticks -= u8::from(world.told[0]);
                let actions = world
                    .source
                    .as_mut()
                    .unwrap()
                    .step(SourceEvent::Tick, deadline);
                world.source_does(actions);
            });
        }
        // Model an operator who resolves an unconfirmed hand-over after checking both sides.
        let doubt = self.source.as_ref().map(Source::phase) == Some(SourcePhase::Committed);
        let another = self.destination.as_ref().map(Destination::phase);
        let idle = matches!(another, None | Some(DestinationPhase::Receiving));
        if self.killed && idle && doubt && !self.fenced && !self.ran_there {
            add(
                format_args!("operator: the destination is dead"),
                &|world| {
                    world.source(SourceEvent::Fence(true));
                },
            );
        }
    }

    fn is_writing(&self) -> bool {
        self.jobs.iter().any(|job| matches!(job, Job::Write(..)))
    }

    fn cut_link(&mut self) {
        self.link = false;
        self.to_destination.iter_mut().for_each(VecDeque::clear);
        self.to_source.clear();
    }

    fn write(&mut self, page: u64) {
        self.budget.writes -= 1;
        let side = usize::from(self.runs[1]);
        if side == 1 && !self.present.contains(page) {
            // The guest faults on the missing page, and retries the write later.
            return self.destination(DestinationEvent::Fault(page));
        }
        self.writes += 1;
        self.truth[page_index(page)] = self.writes;
        self.memory[side][page_index(page)] = self.writes;
        self.dirty.insert(page);
    }

    fn source(&mut self, event: SourceEvent) {
        if let Some(source) = &mut self.source {
            let actions = source.step(event, 0);
            self.source_does(actions);
        }
    }

    fn source_does(&mut self, actions: Vec<SourceAction>) {
        for action in actions {
            match action {
                SourceAction::Send(message) => {
                    if message == Message::Commit {
                        self.disks[0] = false;
                    }
                    let epoch = self.source.as_ref().unwrap().hello(0).epoch;
                    self.send(0, Frame::Message(epoch, message));
                }
                SourceAction::SendPages { channel, batch } => {
                    let epoch = self.source.as_ref().unwrap().hello(0).epoch;
                    let content = ranges(&batch.pages).map(|page| self.memory[0][page_index(page)]);
                    let content = content.collect();
                    self.send(channel.into(), Frame::Pages(epoch, batch, content));
                }
                SourceAction::ReadDirty => {
                    let dirty = self.take_dirty();
                    self.source_jobs.push_back(Some(SourceEvent::Dirty(dirty)));
                }
                SourceAction::Pause => {
                    self.runs[0] = false;
                    let cpu = Section {
                        name: "cpu".into(),
                        version: 1,
                        bytes: vec![self.writes],
                    };
                    let (dirty, state) = (self.take_dirty(), vec![cpu]);
                    self.source_jobs
                        .push_back(Some(SourceEvent::Paused { dirty, state }));
                }
                SourceAction::Resume => (self.runs[0], self.disks[0]) = (true, true),
                SourceAction::AskFence => self.source_jobs.push_back(None),
                SourceAction::Close(_) => {
                    self.cut_link();
                    self.told[0] = false;
                }
                SourceAction::TrackDirty
                | SourceAction::Throttle(_)
                | SourceAction::Report(_)
                | SourceAction::Finished(_) => {}
            }
        }
    }

    fn take_dirty(&mut self) -> PageSet {
        std::mem::replace(&mut self.dirty, PageSet::new(self.truth.len() as u64))
    }

    fn send(&mut self, channel: usize, frame: Frame) {
        if self.link {
            self.to_destination[channel].push_back(frame);
        }
    }

    fn source_job(&mut self) {
        let event = self.source_jobs.pop_front().unwrap();
        let event = event.unwrap_or_else(|| SourceEvent::Fence(self.test_and_set(Side::Source)));
        self.source(event);
    }

    fn test_and_set(&mut self, side: Side) -> bool {
        *self.fence.get_or_insert(side) == side
    }

    fn deliver(&mut self, channel: usize) {
        match self.to_destination[channel].pop_front().unwrap() {
            Frame::Message(epoch, message) => {
                self.destination(DestinationEvent::Message { epoch, message });
            }
            Frame::Pages(epoch, batch, content) => {
                let event = DestinationEvent::Pages {
                    epoch,
                    batch: batch.number,
                    bytes: 1,
                    pages: batch.pages.clone(),
                };
                let Some(destination) = &mut self.destination else {
                    return;
                };
                let actions = destination.step(event, 0);
                let content: Vec<_> = ranges(&batch.pages).zip(content).collect();
                self.destination_does(actions, &content);
            }
        }
    }

    fn destination(&mut self, event: DestinationEvent) {
        if let Some(destination) = &mut self.destination {
            let actions = destination.step(event, 0);
            self.destination_does(actions, &[]);
        }
    }

    fn destination_does(&mut self, actions: Vec<DestinationAction>, content: &[(u64, u8)]) {
        for action in actions {
            match action {
                DestinationAction::Send(message) if self.link => {
                    let epoch = match &message {
                        // The model's destination never rejects its source.
                        Message::Refuse(_) => panic!("refused"),
                        _ => self
                            .source
                            .as_ref()
                            .map_or(0, |source| source.hello(0).epoch),
                    };
                    self.to_source.push_back((epoch, message));
                }
                DestinationAction::Write {
                    epoch,
                    batch,
                    pages,
                    replace,
                } => {
                    let wanted =
                        |(page, _): &&(u64, u8)| ranges(&pages).any(|wanted| wanted == *page);
                    let content = content.iter().filter(wanted).copied().collect();
                    self.jobs
                        .push_back(Job::Write(epoch, batch, content, replace));
                }
                DestinationAction::Discard => {
                    let missing: Vec<_> = self
                        .destination
                        .as_ref()
                        .unwrap()
                        .missing()
                        .iter()
                        .collect();
                    for page in missing {
                        self.present.remove(page);
                        self.memory[1][page_index(page)] = 0;
                    }
                }
                DestinationAction::Load(sections) => {
                    assert_eq!(sections.len(), 1);
                    self.loaded = Some(sections[0].bytes[0]);
                    self.jobs
                        .push_back(Job::Tell(DestinationEvent::Loaded(true)));
                }
                DestinationAction::AskFence => self.jobs.push_back(Job::AskFence),
                DestinationAction::Run => {
                    assert_eq!(self.loaded, Some(self.writes), "the processor is as it was");
                    (self.runs[1], self.ran_there) = (true, true);
                }
                DestinationAction::Close(_) => {
                    self.cut_link();
                    self.told[1] = false;
                }
                DestinationAction::Send(_)
                | DestinationAction::Wake(_)
                | DestinationAction::Finished(_) => {}
            }
        }
        let failed =
            |destination: &Destination| matches!(destination.phase(), DestinationPhase::Failed(_));
        assert!(!(self.runs[1] && self.destination.as_ref().is_some_and(failed)));
    }

    fn job(&mut self, index: usize) {
        match self.jobs.remove(index).unwrap() {
            Job::Tell(event) => self.destination(event),
            Job::AskFence => {
                let won = !self.fenced || self.test_and_set(Side::Destination);
                self.disks[1] = won;
                self.destination(DestinationEvent::Fence(won));
            }
            Job::Write(epoch, batch, content, replace) => {
                for (page, version) in content {
                    if self.present.insert(page) || replace {
                        self.memory[1][page_index(page)] = version;
                    }
                }
                self.destination(DestinationEvent::Written { epoch, batch });
            }
        }
    }
}
