//! Translates a job into Ballista plans: for each result that must be computed separately, a tree
//! of our nodes with hash repartitions between the stages.

use std::collections::BTreeMap;
use std::sync::Arc;

use datafusion::datasource::memory::MemorySourceConfig;
use datafusion::error::Result;
use datafusion::physical_expr::Partitioning;
use datafusion::physical_expr::expressions::Column;
use datafusion::physical_plan::ExecutionPlan;
use datafusion::physical_plan::metrics::Time;
use datafusion::physical_plan::repartition::{BatchPartitioner, RepartitionExec};
use rdd::runner::Job;
use rdd::scheduler::{StageId, StagePlan};

use crate::node::RddExec;
use crate::registry::Registry;
use crate::rows::{NO_SHUFFLE, Row, TOKEN, schema, to_batch};
use crate::work::Work;

/// The inputs for translating one job into Ballista plans.
pub(crate) struct Lowering<'a> {
    pub(crate) job: &'a Job,
    pub(crate) name: &'a str,
    pub(crate) arguments: &'a [u8],
    pub(crate) store: &'a str,
    pub(crate) registry: &'a Arc<Registry>,
}

impl Lowering<'_> {
    /// The plans in the order in which they must run: first those whose blocks are written to the
    /// store, then the one of the result.
    pub(crate) fn plans(&self) -> Result<Vec<Arc<dyn ExecutionPlan>>> {
        let stages = self.job.plan();
        let stored = self.find_stored_stages(&stages);
        let last = stages.len() - 1;
        let mut tokens = BTreeMap::new();
        for stage in 0..last {
            if let Some(reduces) = self.reduce_partition_count(stage) {
                tokens.entry(reduces).or_insert(token_table(reduces)?);
            }
        }
        let context = Stages {
            lowering: self,
            stages: &stages,
            stored: &stored,
            tokens: &tokens,
        };
        (0..=last)
            .filter(|stage| *stage == last || stored[*stage])
            .map(|stage| context.build_plan(stage, true))
            .collect()
    }

    /// Returns which stages write their blocks to the store. A plan is a tree, so a stage that two
    /// others read would run twice. Also, a task receives only the blocks of its own partition, so
    /// tasks that need blocks of other partitions read them from the store.
    fn find_stored_stages(&self, stages: &[StagePlan]) -> Vec<bool> {
        let mut readers = vec![0; stages.len()];
        let mut stored = vec![false; stages.len()];
        for (number, stage) in stages.iter().enumerate() {
            let reads_others = !self.job.reads_own_partition(StageId(number));
            for parent in &stage.parents {
                readers[parent.0] += 1;
                stored[parent.0] |= readers[parent.0] > 1 || reads_others;
            }
        }
        stored
    }

    fn reduce_partition_count(&self, stage: usize) -> Option<usize> {
        self.job.reduces(self.job.shuffle(StageId(stage))?)
    }
}

struct Stages<'a> {
    lowering: &'a Lowering<'a>,
    stages: &'a [StagePlan],
    stored: &'a [bool],
    tokens: &'a BTreeMap<usize, Vec<i32>>,
}

impl Stages<'_> {
    fn build_plan(&self, stage: usize, root: bool) -> Result<Arc<dyn ExecutionPlan>> {
        let StagePlan { tasks, parents, .. } = &self.stages[stage];
        let mut children = Vec::new();
        for parent in parents.iter().filter(|parent| !self.stored[parent.0]) {
            let token = Arc::new(Column::new("token", TOKEN));
            children.push(Arc::new(RepartitionExec::try_new(
                self.build_plan(parent.0, false)?,
                Partitioning::Hash(vec![token], *tasks),
            )?) as Arc<dyn ExecutionPlan>);
        }
        if children.is_empty() {
            children.push(partition_source(*tasks)?);
        }
        let Lowering {
            job,
            name,
            arguments,
            store,
            registry,
        } = self.lowering;
        let tokens = self
            .lowering
            .reduce_partition_count(stage)
            .filter(|_| !root)
            .map_or_else(Vec::new, |reduces| self.tokens[&reduces].clone());
        let shuffle = |parent: &StageId| job.shuffle(*parent).map(|shuffle| shuffle.0);
        let work = Work {
            job: (*name).to_owned(),
            arguments: arguments.to_vec(),
            fingerprint: job.fingerprint(),
            stage,
            store: (*store).to_owned(),
            stored: parents
                .iter()
                .filter(|parent| self.stored[parent.0])
                .filter_map(shuffle)
                .collect(),
            tokens,
        };
        let node = RddExec::new(Arc::new(work), (*registry).clone(), children)?;
        Ok(Arc::new(node))
    }
}

/// Builds a source with one row per task, which contains only the partition number. This is the
/// only kind of source for which Ballista limits each task to its own partition.
fn partition_source(tasks: usize) -> Result<Arc<dyn ExecutionPlan>> {
    let partition = |reduce: usize| {
        let row = Row {
            shuffle: NO_SHUFFLE,
            map: 0,
            reduce: u32::try_from(reduce).unwrap_or(u32::MAX),
            token: 0,
            block: Vec::new(),
        };
        Ok(vec![to_batch(&[row])?])
    };
    let partitions = (0..tasks).map(partition).collect::<Result<Vec<_>>>()?;
    Ok(MemorySourceConfig::try_new_exec(
        &partitions,
        schema(),
        None,
    )?)
}

/// Returns, for each partition, the smallest token that Ballista's hash partitioning sends to that
/// partition.
fn token_table(partitions: usize) -> Result<Vec<i32>> {
    let token = Arc::new(Column::new("token", TOKEN));
    let mut table: Vec<Option<i32>> = vec![None; partitions];
    let mut next = 0;
    while table.contains(&None) {
        let rows: Vec<Row> = (next..next + TOKENS_AT_ONCE)
            .map(|token| Row {
                shuffle: NO_SHUFFLE,
                map: 0,
                reduce: 0,
                token,
                block: Vec::new(),
            })
            .collect();
        next += TOKENS_AT_ONCE;
        let hash = Partitioning::Hash(vec![token.clone()], partitions);
        let mut partitioner = BatchPartitioner::try_new(hash, Time::new(), 0, 1)?;
        partitioner.partition(to_batch(&rows)?, |partition, batch| {
            let mut sorted = BTreeMap::new();
            crate::rows::group_by_partition(&batch, &mut sorted)?;
            for row in sorted.into_values().flatten() {
                table[partition].get_or_insert(row.token);
            }
            Ok(())
        })?;
    }
    Ok(table.into_iter().flatten().collect())
}

const TOKENS_AT_ONCE: i32 = 1024;
