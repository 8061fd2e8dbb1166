//! Ballista's scheduler, and the submission of a stage to it as a job.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Result, bail};
use ballista_core::config::{BALLISTA_SCHEDULER_MAX_PARTITIONS_PER_TASK, TaskSchedulingPolicy};
use ballista_core::extension::SessionConfigExt;
use ballista_core::serde::protobuf::scheduler_grpc_server::{SchedulerGrpc, SchedulerGrpcServer};
use ballista_core::serde::protobuf::{ExecutorStoppedParams, job_status};
use ballista_core::utils::{GrpcServerConfig, create_grpc_server};
use ballista_scheduler::cluster::BallistaCluster;
use ballista_scheduler::config::SchedulerConfig;
use ballista_scheduler::scheduler_process::create_scheduler;
use ballista_scheduler::scheduler_server::SchedulerServer;
use datafusion::prelude::{SessionConfig, SessionContext};
use datafusion_proto::protobuf::{LogicalPlanNode, PhysicalPlanNode};
use rdd::internal::cluster_protocol::Status;
use tcp_mesh::tls::Tls;
use tokio::net::TcpListener;
use tokio::sync::watch;

use crate::grpc;
use crate::host::url_host;
use crate::plan::{Codec, Submission};

/// An executor that sends no heartbeat for this long counts as dead.
pub(crate) const EXECUTOR_TIMEOUT: Duration = Duration::from_secs(10);
/// A stage fails after this many seconds without any executor.
const NO_EXECUTOR_SECONDS: u32 = 30;

pub(crate) struct Scheduler {
    server: SchedulerServer<LogicalPlanNode, PhysicalPlanNode>,
    cluster: BallistaCluster,
    session: Arc<SessionContext>,
    port: u16,
    /// Counts the times that tasks became available.
    wakeups: watch::Sender<u64>,
}

impl Scheduler {
    pub(crate) async fn start(listener: TcpListener, tls: &Tls) -> Result<Arc<Self>> {
        let address = listener.local_addr()?;
        let wakeups = watch::Sender::new(0);
        let on_work = wakeups.clone();
        let config = Arc::new(SchedulerConfig {
            bind_host: address.ip().to_string(),
            bind_port: address.port(),
            external_host: url_host(address.ip()),
            scheduling_policy: TaskSchedulingPolicy::PullStaged,
            on_work_available: Some(Arc::new(move |_| on_work.send_modify(|count| *count += 1))),
            executor_termination_grace_period: 0,
            executor_timeout_seconds: EXECUTOR_TIMEOUT.as_secs(),
            expire_dead_executor_interval_seconds: 1,
            finished_job_data_clean_up_interval_seconds: 60,
            finished_job_state_clean_up_interval_seconds: 60,
            override_physical_codec: Some(Arc::new(Codec::new(None))),
            ..SchedulerConfig::default()
        });
        let cluster = BallistaCluster::new_from_config(&config).await?;
        let server = create_scheduler(cluster.clone(), config).await?;
        let service = create_grpc_server(&GrpcServerConfig::default())
            .add_service(SchedulerGrpcServer::new(server.clone()));
        tokio::spawn(grpc::serve(service, listener, tls.clone()));
        // Give each task a single partition. With several partitions per task, slots would idle
        // until the slowest task is done.
        let session = SessionConfig::new_with_ballista()
            .with_ballista_adaptive_query_planner(false)
            .set_u64(BALLISTA_SCHEDULER_MAX_PARTITIONS_PER_TASK, 1);
        Ok(Arc::new(Self {
            server,
            cluster,
            session: Arc::new(SessionContext::new_with_config(session)),
            port: address.port(),
            wakeups,
        }))
    }

    pub(crate) async fn status(&self) -> Status {
        let mut status = Status {
            scheduler_port: self.port,
            executors: Vec::new(),
            slots: 0,
        };
        for executor in self
            .cluster
            .cluster_state()
            .registered_executor_metadata()
            .await
        {
            status
                .executors
                .push(format!("{}:{}", executor.host, executor.port));
            status.slots += executor.specification.vcores as usize;
        }
        status
    }

    /// Waits until the wakeup count differs from `seen`, or until a timeout. Returns the current
    /// count.
    pub(crate) async fn await_tasks(&self, seen: u64) -> u64 {
        let mut wakeups = self.wakeups.subscribe();
        // Time out, so that the connection's thread can exit if its executor is gone.
        let _ =
            tokio::time::timeout(EXECUTOR_TIMEOUT, wakeups.wait_for(|count| *count != seen)).await;
        *wakeups.borrow()
    }

    /// Removes an executor without waiting for its heartbeats to time out.
    pub(crate) async fn remove_executor(&self, executor_id: String) {
        // Wait briefly first, because a poll that is still in transit would register the executor
        // again.
        const SETTLE: Duration = Duration::from_millis(50);
        tokio::time::sleep(SETTLE).await;
        let reason = "its connection to the gateway closed".to_owned();
        let request = tonic::Request::new(ExecutorStoppedParams {
            executor_id,
            reason,
        });
        // Ignore errors. If this call fails or comes too early, the heartbeat timeout and the
        // regular polls have the same effect.
        let _ = self.server.executor_stopped(request).await;
        tokio::time::sleep(SETTLE).await;
        self.wakeups.send_modify(|count| *count += 1);
    }

    /// Runs one task per partition. Stops waiting for them if `abandoned` returns true.
    pub(crate) async fn run(
        &self,
        submission: Submission,
        partitions: &[u64],
        abandoned: &dyn Fn() -> bool,
    ) -> Result<()> {
        let (sender, mut updates) = tokio::sync::mpsc::channel(16);
        let plan = submission.plan(partitions)?;
        let job = self
            .server
            .submit_physical_plan("rdd", self.session.clone(), plan, Some(sender))
            .await?;
        let mut idle_seconds = 0;
        while idle_seconds < NO_EXECUTOR_SECONDS {
            match tokio::time::timeout(Duration::from_secs(1), updates.recv()).await {
                Ok(Some(update)) => match update.status {
                    Some(job_status::Status::Successful(_)) => return Ok(()),
                    Some(job_status::Status::Failed(failed)) => bail!("{}", failed.error),
                    _ => {}
                },
                Ok(None) => bail!("Ballista dropped the job"),
                Err(_) if abandoned() => {
                    self.server.cancel_job(job).await?;
                    bail!("the program has ended");
                }
                Err(_) if self.status().await.slots == 0 => idle_seconds += 1,
                Err(_) => idle_seconds = 0,
            }
        }
        self.server.cancel_job(job).await?;
        bail!("the cluster has no executor: start one with `rdd-ballista executor`")
    }
}
