//! Graphs for the simulation.

use std::vec::Vec;

use super::random::Random;
use crate::{Channel, Edge};

/// One channel.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Link {
    /// The sending process.
    pub from: usize,
    /// The receiving process.
    pub to: usize,
    /// Whether the channel is a forward edge or a back edge.
    pub edge: Edge,
}

/// Processes, and the channels between them. A process's inputs and outputs are numbered in the
/// order of the links.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Graph {
    /// Number of processes.
    pub processes: usize,
    /// The channels between the processes.
    pub links: Vec<Link>,
}

impl Graph {
    /// Creates a graph from `(from, to)` pairs of process indexes. A link with `to <= from` is a
    /// back edge.
    #[must_use]
    pub fn of(processes: usize, links: &[(usize, usize)]) -> Self {
        let link = |&(from, to): &(usize, usize)| Link {
            from,
            to,
            edge: if to > from { Edge::Forward } else { Edge::Back },
        };
        Self {
            processes,
            links: links.iter().map(link).collect(),
        }
    }

    /// Generates a random acyclic graph. The first few processes are sources, and every other
    /// process has at least one input.
    #[must_use]
    pub fn acyclic(random: &mut Random) -> Self {
        let processes = 2 + random.below(6);
        let sources = 1 + random.below(processes.min(3) - 1);
        let mut links = Vec::new();
        for to in sources..processes {
            let inputs = 1 + random.below(3);
            links.extend((0..inputs).map(|_| (random.below(to), to)));
        }
        Self::of(processes, &links)
    }

    /// Like [`acyclic`](Self::acyclic), but adds random back edges.
    #[must_use]
    pub fn cyclic(random: &mut Random) -> Self {
        let mut graph = Self::acyclic(random);
        for _ in 0..=random.below(3) {
            let from = random.below(graph.processes);
            let to = random.below(from + 1);
            graph.links.push(Link {
                from,
                to,
                edge: Edge::Back,
            });
        }
        graph
    }

    /// Generates a ring with additional random links, so that every process can reach every other
    /// process.
    #[must_use]
    pub fn strongly_connected(random: &mut Random) -> Self {
        let processes = 2 + random.below(5);
        let mut links: Vec<_> = (0..processes).map(|p| (p, (p + 1) % processes)).collect();
        let chords = random.below(2 * processes);
        links.extend((0..chords).map(|_| (random.below(processes), random.below(processes))));
        Self::of(processes, &links)
    }

    /// Returns the inputs of a process, as indices in `links`.
    pub fn inputs(&self, process: usize) -> impl Iterator<Item = usize> + '_ {
        (0..self.links.len()).filter(move |&link| self.links[link].to == process)
    }

    /// Returns the outputs of a process, as indices in `links`.
    pub fn outputs(&self, process: usize) -> impl Iterator<Item = usize> + '_ {
        (0..self.links.len()).filter(move |&link| self.links[link].from == process)
    }

    /// Returns the index of `link` among its sender's outputs.
    ///
    /// # Panics
    ///
    /// If the link does not exist.
    #[must_use]
    pub(crate) fn output_of(&self, link: usize) -> Channel {
        let from = self.links[link].from;
        self.outputs(from)
            .take_while(|&other| other != link)
            .count()
    }

    /// Returns the index of `link` among its receiver's inputs.
    ///
    /// # Panics
    ///
    /// If the link does not exist.
    #[must_use]
    pub fn input_of(&self, link: usize) -> Channel {
        let to = self.links[link].to;
        self.inputs(to).take_while(|&other| other != link).count()
    }

    /// Returns whether the process has no forward input.
    #[must_use]
    pub(crate) fn is_source(&self, process: usize) -> bool {
        !self
            .inputs(process)
            .any(|link| self.links[link].edge == Edge::Forward)
    }

    /// Returns whether there is a back edge.
    #[must_use]
    pub(crate) fn has_cycle(&self) -> bool {
        self.links.iter().any(|link| link.edge == Edge::Back)
    }
}
