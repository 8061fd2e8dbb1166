//! The lineage graph, a type-erased description of how each dataset is computed.

use std::any::Any;
use std::fmt::Write;
use std::sync::atomic::{AtomicU8, Ordering};
use std::sync::{Arc, OnceLock, Weak};

use parking_lot::Mutex;
use twox_hash::XxHash3_64;

use crate::data::{RddId, ShuffleId};
use crate::plan::context::{ContextId, Runner};
use crate::plan::deep_drop::drop_iteratively;
use crate::plan::partitioner::PartitionerId;
use crate::storage::output::Output;
use crate::storage::task::{Halt, StorageLevel, TaskContext};

/// One dataset in the lineage.
pub struct Lineage {
    pub(crate) id: RddId,
    pub(crate) operator: &'static str,
    pub(crate) element: &'static str,
    pub(crate) partitions: usize,
    pub(crate) dependencies: Vec<Dependency>,
    pub(crate) partitioner: Option<PartitionerId>,
    pub(crate) level: AtomicU8,
    /// Number of workers that keep each partition.
    pub(crate) copies: AtomicU8,
    pub(crate) name: Mutex<Option<String>>,
    /// The function that reads persisted partitions. It is set by `persist`, so that the block
    /// encoding code is instantiated only for element types that need it.
    pub(crate) read_persisted: OnceLock<Box<dyn Any + Send + Sync>>,
    /// Judges what the tasks have reported about this dataset, before a job's result counts.
    pub(crate) verdict: OnceLock<Verdict>,
    /// An upper bound on the stack size that a task's operators need to compute this dataset.
    pub(crate) stack_bytes: usize,
}

/// Returns why a job must fail although its tasks have succeeded.
pub(crate) type Verdict = Box<dyn Fn() -> Option<String> + Send + Sync>;

impl Drop for Lineage {
    fn drop(&mut self) {
        drop_iteratively(Box::new(std::mem::take(&mut self.dependencies)));
    }
}

impl std::fmt::Debug for Lineage {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let parents: Vec<_> = self.dependencies.iter().map(|d| d.parent().id).collect();
        f.debug_struct("Lineage")
            .field("id", &self.id)
            .field("operator", &self.operator)
            .field("element", &self.element)
            .field("partitions", &self.partitions)
            .field("parents", &parents)
            .finish_non_exhaustive()
    }
}

/// The maximum indentation level in `to_debug_string`. Without a limit, the text would grow
/// quadratically with the depth of the lineage.
const INDENT_MAX: usize = 256;

/// An input of a dataset.
#[derive(Clone, Debug)]
pub enum Dependency {
    /// Each partition reads a bounded number of parent partitions, within the same task.
    Narrow(Arc<Lineage>),
    /// Each partition reads from all parent partitions, through a shuffle.
    Wide(Arc<Shuffle>),
}

impl Dependency {
    /// Returns the parent dataset.
    pub fn parent(&self) -> &Arc<Lineage> {
        match self {
            Self::Narrow(parent) => parent,
            Self::Wide(shuffle) => &shuffle.parent,
        }
    }
}

impl Lineage {
    /// Returns the dataset's ID.
    pub(crate) fn id(&self) -> RddId {
        self.id
    }

    /// Returns the operator that computes the dataset.
    pub fn operator(&self) -> &'static str {
        self.operator
    }

    /// Returns the number of partitions.
    pub(crate) fn partitions(&self) -> usize {
        self.partitions
    }

    /// Returns the inputs of the dataset.
    pub fn dependencies(&self) -> &[Dependency] {
        &self.dependencies
    }

    /// Returns how the elements are partitioned, if known.
    pub fn partitioner(&self) -> Option<&PartitionerId> {
        self.partitioner.as_ref()
    }

    pub(crate) fn level(&self) -> StorageLevel {
        match self.level.load(Ordering::Relaxed) {
            1 => StorageLevel::MemoryOnly,
            2 => StorageLevel::MemoryAndDisk,
            3 => StorageLevel::DiskOnly,
            _ => StorageLevel::None,
        }
    }

    /// Returns this dataset and all its ancestors, without duplicates. Parents come before their
    /// children.
    pub fn ancestry(self: &Arc<Self>) -> Vec<Arc<Self>> {
        let mut done: Vec<Arc<Self>> = Vec::new();
        let mut seen = std::collections::BTreeSet::new();
        // Uses an explicit stack: lineages of iterative programs are thousands of datasets deep.
        let mut stack = vec![(self.clone(), false)];
        while let Some((rdd, parents_done)) = stack.pop() {
            if parents_done {
                done.push(rdd);
            } else if seen.insert(rdd.id) {
                stack.push((rdd.clone(), true));
                stack.extend(
                    rdd.dependencies
                        .iter()
                        .rev()
                        .map(|d| (d.parent().clone(), false)),
                );
            }
        }
        done
    }

    /// Returns a hash of the operators, element types, partition counts, partitioners and edges.
    /// Two processes can compare it to check that they built the same lineage.
    pub(crate) fn fingerprint(self: &Arc<Self>) -> u64 {
        let mut text = String::new();
        for rdd in self.ancestry() {
            let _ = write!(
                text,
                "{} {} {} {} {:?}",
                rdd.id.0, rdd.operator, rdd.element, rdd.partitions, rdd.partitioner
            );
            for dependency in &rdd.dependencies {
                let wide = matches!(dependency, Dependency::Wide(_));
                let _ = write!(text, " {wide} {}", dependency.parent().id.0);
            }
            text.push('\n');
        }
        XxHash3_64::oneshot(text.as_bytes())
    }

    /// Formats the lineage as text, like Spark's `toDebugString`.
    ///
    /// Each dataset is preceded by its partition count. `+-` marks a shuffle between stages, and
    /// `|` marks a parent that is computed in the same task. A dataset that was already listed is
    /// not expanded again.
    pub fn to_debug_string(self: &Arc<Self>) -> String {
        let mut text = String::new();
        let mut seen = std::collections::BTreeSet::new();
        let mut stack = vec![(self.clone(), 0usize, "")];
        while let Some((rdd, depth, edge)) = stack.pop() {
            let _ = write!(
                text,
                "{}{edge}({}) {} [{}]",
                "  ".repeat(depth.min(INDENT_MAX)),
                rdd.partitions,
                rdd.label(),
                rdd.id.0
            );
            if !seen.insert(rdd.id) {
                text.push_str(" as above\n");
                continue;
            }
            if rdd.level() != StorageLevel::None {
                let _ = write!(text, " {:?}", rdd.level());
            }
            text.push('\n');
            for dependency in rdd.dependencies.iter().rev() {
                let edge = if matches!(dependency, Dependency::Wide(_)) {
                    "+-"
                } else {
                    "| "
                };
                stack.push((dependency.parent().clone(), depth + 1, edge));
            }
        }
        text
    }

    /// Formats the lineage as a Graphviz graph. Arrows lead from parents to children, and are
    /// dashed for shuffles.
    pub fn to_dot(self: &Arc<Self>) -> String {
        let mut text = String::from("digraph lineage {\n  node [shape=box];\n");
        for rdd in self.ancestry() {
            let label = rdd.label().replace('\\', "\\\\").replace('"', "\\\"");
            let fill = if rdd.level() == StorageLevel::None {
                ""
            } else {
                ", style=filled"
            };
            let _ = writeln!(
                text,
                "  r{} [label=\"{label}\\n{} partitions\"{fill}];",
                rdd.id.0, rdd.partitions
            );
            for dependency in &rdd.dependencies {
                let style = if matches!(dependency, Dependency::Wide(_)) {
                    " [style=dashed]"
                } else {
                    ""
                };
                let _ = writeln!(
                    text,
                    "  r{} -> r{}{style};",
                    dependency.parent().id.0,
                    rdd.id.0
                );
            }
        }
        text.push_str("}\n");
        text
    }

    pub(crate) fn label(&self) -> String {
        match &*self.name.lock() {
            Some(name) => format!("{} \"{name}\"", self.operator),
            None => self.operator.to_owned(),
        }
    }
}

/// A shuffle dependency, including the function that its map tasks run. Dropping the shuffle
/// removes its blocks.
pub struct Shuffle {
    pub(crate) id: ShuffleId,
    pub(crate) parent: Arc<Lineage>,
    pub(crate) reduces: usize,
    pub(crate) map: MapWork,
    pub(crate) context: ContextId,
    pub(crate) runner: Weak<dyn Runner>,
}

pub(crate) type MapWork =
    Box<dyn Fn(usize, &TaskContext<'_>) -> Result<Vec<Output>, Halt> + Send + Sync>;

impl Shuffle {
    /// Returns the number of map tasks.
    pub(crate) fn maps(&self) -> usize {
        self.parent.partitions
    }

    /// Returns the number of partitions that the shuffle produces.
    pub fn reduces(&self) -> usize {
        self.reduces
    }
}

impl Drop for Shuffle {
    fn drop(&mut self) {
        if let Some(runner) = self.runner.upgrade() {
            runner.remove_shuffle(self.context, self.id);
        }
    }
}

impl std::fmt::Debug for Shuffle {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Shuffle")
            .field("id", &self.id)
            .field("reduces", &self.reduces)
            .finish_non_exhaustive()
    }
}
