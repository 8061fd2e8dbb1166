//! Decides which operator of a job is which operator of a snapshot.
//!
//! An operator is known by its name. Operators that share a name are told apart by the operators
//! around them. A sink has no name of its own, so it is also known by the location of its output.

use std::collections::{BTreeMap, BTreeSet};

use crate::Job;
use crate::job::{Operator, OperatorName, operator_index};
use crate::restore::metadata::JobMetadata;

/// Gives each operator in `stored` that shares its name the number that it has in `job`.
pub(crate) fn renumber_namesakes(job: &Job, stored: &mut JobMetadata) {
    let current = JobMetadata::from_job(job);
    // Notes of version 1 record only each operator's source, so no more can be compared.
    let has_inputs = !stored.inputs.is_empty();
    let old = Graph::new(stored, has_inputs);
    let new = Graph::new(&current, has_inputs);
    let is_unique = |name: &&str| old.named(name).len() == 1 && new.named(name).len() == 1;
    let names = BTreeSet::from_iter(current.operators.iter().map(|it| it.name.as_str()));
    let (unique, shared): (BTreeSet<_>, BTreeSet<_>) = names.into_iter().partition(is_unique);

    let mut new_names = BTreeMap::new();
    for name in shared {
        let old_namesakes = old.surroundings_of(name, &unique);
        let new_namesakes = new.surroundings_of(name, &unique);
        for (old_index, new_index) in pair(old_namesakes, new_namesakes) {
            let old_name = stored.operators[old_index].full_name();
            new_names.insert(old_name, current.operators[new_index].full_name());
        }
    }
    stored.rename(|name| new_names.get(name).unwrap_or(name).clone());
}

/// The unique names around an operator: of its sources, of all operators before it, and of all
/// operators after it. The earlier sets say more about the meaning of its state.
type Surroundings<'a> = [BTreeSet<&'a str>; 3];

/// Pairs the namesakes of two jobs by as many sets of their surroundings as both jobs agree on.
/// Those that these sets do not tell apart keep their order.
fn pair(
    mut old: Vec<(Surroundings<'_>, usize)>,
    mut new: Vec<(Surroundings<'_>, usize)>,
) -> Vec<(usize, usize)> {
    // The restore refuses a changed number of namesakes, unless the job discards their state.
    if old.len() != new.len() {
        return Vec::new();
    }
    for sets in (0..=3).rev() {
        old.sort_by_key(|(around, index)| (around[..sets].to_vec(), *index));
        new.sort_by_key(|(around, index)| (around[..sets].to_vec(), *index));
        let mut pairs = old.iter().zip(&new);
        if pairs.all(|((old, _), (new, _))| old[..sets] == new[..sets]) {
            break;
        }
    }
    let pairs = old.into_iter().zip(new);
    pairs.map(|((_, old), (_, new))| (old, new)).collect()
}

struct Graph<'a> {
    operators: &'a [Operator],
    /// The indices of all operators from which records reach each operator.
    ancestors: Vec<BTreeSet<usize>>,
}

impl<'a> Graph<'a> {
    fn new(notes: &'a JobMetadata, has_inputs: bool) -> Self {
        let mut ancestors: Vec<BTreeSet<usize>> = Vec::new();
        for (index, operator) in notes.operators.iter().enumerate() {
            let source = vec![operator.source_index()];
            let inputs = notes.inputs.get(index).filter(|_| has_inputs);
            let mut all = BTreeSet::new();
            // Operators are in topological order, so any other input is a back edge.
            for &input in inputs.unwrap_or(&source).iter().filter(|it| **it < index) {
                all.insert(input);
                all.extend(&ancestors[input]);
            }
            ancestors.push(all);
        }
        Self {
            operators: &notes.operators,
            ancestors,
        }
    }

    fn named(&self, name: &str) -> Vec<usize> {
        let all = 0..self.operators.len();
        all.filter(|it| self.operators[*it].name == name).collect()
    }

    /// Returns the surroundings and the index of each operator with this name.
    fn surroundings_of(
        &self,
        name: &str,
        unique: &BTreeSet<&str>,
    ) -> Vec<(Surroundings<'a>, usize)> {
        let names_where = |is_included: &dyn Fn(usize) -> bool| {
            let included = (0..self.operators.len()).filter(|it| is_included(*it));
            let names = included.map(|it| self.operators[it].name.as_str());
            names.filter(|name| unique.contains(name)).collect()
        };
        let surroundings = |own: usize| {
            let is_before = |other| self.ancestors[own].contains(&other);
            let is_source = |other| is_before(other) && self.ancestors[other].is_empty();
            let is_after = |other: usize| self.ancestors[other].contains(&own);
            let sets = [
                names_where(&is_source),
                names_where(&is_before),
                names_where(&is_after),
            ];
            (sets, own)
        };
        self.named(name).into_iter().map(surroundings).collect()
    }
}

/// Returns the name of the sink in `job` that takes over the outputs of a snapshot's operator.
/// `location` is that of the operator's first output. Falls back to the name in the snapshot.
pub(crate) fn successor_sink_name(
    job: &Job,
    notes: &JobMetadata,
    operator: u32,
    location: Option<&str>,
) -> Option<OperatorName> {
    let current = job.descriptors();
    let before = if notes.operators.is_empty() {
        current
    } else {
        &notes.operators
    };
    let old = before.get(operator_index(operator))?;
    let writer = find_sink_named_as(current, old)
        .or_else(|| find_new_sink_at(job, before, location?))
        .or_else(|| find_only_sink(current, before, old));
    writer.map_or(old, |writer| &current[writer]).sink_name()
}

fn find_sink_named_as(all: &[Operator], operator: &Operator) -> Option<usize> {
    let mut all = all.iter();
    all.position(|other| other.is_sink && other.has_same_name(operator))
}

/// Finds the sink whose first output is at `location`, among those that `before` does not name.
fn find_new_sink_at(job: &Job, before: &[Operator], location: &str) -> Option<usize> {
    let mut operators = job.descriptors().iter().enumerate();
    operators.position(|(index, operator)| {
        let is_new = find_sink_named_as(before, operator).is_none();
        is_new && job.first_output_location(index).as_deref() == Some(location)
    })
}

/// Finds the sink that inherits the output of the renamed operator `old`. The match is unambiguous
/// only if the same source feeds exactly one sink in both the snapshot and the job.
fn find_only_sink(current: &[Operator], before: &[Operator], old: &Operator) -> Option<usize> {
    let writers = |all: &[Operator]| {
        let mut writers = Vec::new();
        for (index, operator) in all.iter().enumerate() {
            if operator.is_sink && operator.has_same_source(all, old, before) {
                writers.push(index);
            }
        }
        writers
    };
    match (&writers(current)[..], &writers(before)[..]) {
        ([writer], [_]) => Some(*writer),
        _ => None,
    }
}
