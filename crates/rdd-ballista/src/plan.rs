//! The physical plan of a stage: a source with one row per partition number, and a node that passes
//! each number to a worker. The plan outputs no rows, because the blocks must outlive the Ballista
//! job.

use std::fmt;
use std::sync::Arc;

use ballista_core::serde::BallistaPhysicalExtensionCodec;
use datafusion::arrow::array::{RecordBatch, UInt64Array};
use datafusion::arrow::datatypes::{DataType, Field, Schema};
use datafusion::common::cast::as_uint64_array;
use datafusion::common::internal_err;
use datafusion::common::tree_node::TreeNodeRecursion;
use datafusion::datasource::memory::MemorySourceConfig;
use datafusion::error::Result;
use datafusion::execution::TaskContext;
use datafusion::physical_expr::PhysicalExpr;
use datafusion::physical_plan::stream::RecordBatchStreamAdapter;
use datafusion::physical_plan::{
    DisplayAs, DisplayFormatType, ExecutionPlan, PlanProperties, SendableRecordBatchStream,
};
use datafusion_proto::physical_plan::{PhysicalExtensionCodec, PhysicalProtoConverterExtension};
use futures::TryStreamExt;
use rdd::internal::cluster_protocol::{from_bytes, to_bytes};
use serde::{Deserialize, Serialize};

use crate::workers::Workers;

/// Prefix of a serialized node. No protobuf message starts with field number 0.
const MAGIC: &[u8] = b"\0rdd2";

/// Identifies a submitted stage, whose description the gateway holds.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) struct Submission {
    pub(crate) session: u64,
    pub(crate) number: u64,
}

impl Submission {
    pub(crate) fn plan(self, partitions: &[u64]) -> Result<Arc<dyn ExecutionPlan>> {
        let schema = Arc::new(Schema::new(vec![Field::new(
            "partition",
            DataType::UInt64,
            false,
        )]));
        let mut batches = Vec::new();
        for partition in partitions {
            let column = Arc::new(UInt64Array::from(vec![*partition]));
            batches.push(vec![RecordBatch::try_new(schema.clone(), vec![column])?]);
        }
        self.stage_node(
            &[MemorySourceConfig::try_new_exec(&batches, schema, None)?],
            None,
        )
    }

    fn stage_node(
        self,
        inputs: &[Arc<dyn ExecutionPlan>],
        workers: Option<Arc<Workers>>,
    ) -> Result<Arc<dyn ExecutionPlan>> {
        match inputs {
            [input] if input.schema().fields().len() == 1 => Ok(Arc::new(StageExec {
                submission: self,
                input: input.clone(),
                workers,
            })),
            _ => internal_err!("a stage has one input with one column"),
        }
    }
}

#[derive(Debug)]
struct StageExec {
    submission: Submission,
    input: Arc<dyn ExecutionPlan>,
    /// The executor's workers; `None` in the scheduler.
    workers: Option<Arc<Workers>>,
}

impl DisplayAs for StageExec {
    fn fmt_as(&self, _: DisplayFormatType, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "StageExec: {:?}", self.submission)
    }
}

impl ExecutionPlan for StageExec {
    fn name(&self) -> &'static str {
        "StageExec"
    }

    fn properties(&self) -> &Arc<PlanProperties> {
        self.input.properties()
    }

    fn children(&self) -> Vec<&Arc<dyn ExecutionPlan>> {
        vec![&self.input]
    }

    fn apply_expressions(
        &self,
        _: &mut dyn FnMut(&Arc<dyn PhysicalExpr>) -> Result<TreeNodeRecursion>,
    ) -> Result<TreeNodeRecursion> {
        Ok(TreeNodeRecursion::Continue)
    }

    fn with_new_children(
        self: Arc<Self>,
        children: Vec<Arc<dyn ExecutionPlan>>,
    ) -> Result<Arc<dyn ExecutionPlan>> {
        self.submission.stage_node(&children, self.workers.clone())
    }

    fn execute(
        &self,
        partition: usize,
        context: Arc<TaskContext>,
    ) -> Result<SendableRecordBatchStream> {
        let Some(workers) = self.workers.clone() else {
            return internal_err!("only executors run stages");
        };
        let submission = self.submission;
        let rows = self.input.execute(partition, context)?;
        let nothing = rows.try_filter_map(move |batch| {
            let workers = workers.clone();
            let task = tokio::task::spawn_blocking(move || {
                for partition in as_uint64_array(batch.column(0))?.values() {
                    workers.run(submission, *partition);
                }
                Ok(None)
            });
            async { task.await.map_err(std::io::Error::other)? }
        });
        Ok(Box::pin(RecordBatchStreamAdapter::new(
            self.schema(),
            nothing,
        )))
    }
}

/// Ballista's codec, extended by [`StageExec`].
#[derive(Debug)]
pub(crate) struct Codec {
    workers: Option<Arc<Workers>>,
    others: BallistaPhysicalExtensionCodec,
}

impl Codec {
    pub(crate) fn new(workers: Option<Arc<Workers>>) -> Self {
        Self {
            workers,
            others: BallistaPhysicalExtensionCodec::default(),
        }
    }
}

impl PhysicalExtensionCodec for Codec {
    fn try_decode(
        &self,
        bytes: &[u8],
        inputs: &[Arc<dyn ExecutionPlan>],
        context: &TaskContext,
        converter: &dyn PhysicalProtoConverterExtension,
    ) -> Result<Arc<dyn ExecutionPlan>> {
        match bytes.strip_prefix(MAGIC) {
            Some(bytes) => {
                from_bytes::<Submission>(bytes)?.stage_node(inputs, self.workers.clone())
            }
            None => self.others.try_decode(bytes, inputs, context, converter),
        }
    }

    fn try_encode(
        &self,
        node: Arc<dyn ExecutionPlan>,
        bytes: &mut Vec<u8>,
        converter: &dyn PhysicalProtoConverterExtension,
    ) -> Result<()> {
        let Some(stage) = node.downcast_ref::<StageExec>() else {
            return self.others.try_encode(node, bytes, converter);
        };
        bytes.extend_from_slice(MAGIC);
        bytes.extend(to_bytes(&stage.submission)?);
        Ok(())
    }
}
