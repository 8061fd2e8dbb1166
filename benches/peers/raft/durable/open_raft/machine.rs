//! The map as openraft's state machine, with its latest snapshot in a file.

use std::fs::{self, File};
use std::io::{self, Write};
use std::path::PathBuf;
use std::sync::Arc;

use futures::{Stream, TryStreamExt};
use openraft::EntryPayload;
use openraft::alias::{LogIdOf, SnapshotMetaOf, StoredMembershipOf};
use openraft::storage::{EntryResponder, RaftSnapshotBuilder, RaftStateMachine};
use tokio::sync::Mutex;

use super::{Snapshot, Types};
use crate::map::Map;
use crate::server::Settings;

pub(crate) struct Machine {
    map: Map,
    applied: SnapshotMetaOf<Types>,
    file: SnapshotFile,
}

impl Machine {
    pub(super) fn new(settings: &Settings) -> Self {
        let file = SnapshotFile {
            dir: settings.dir.clone(),
            latest: Arc::default(),
        };
        Self {
            map: settings.maps[0].clone(),
            applied: Default::default(),
            file,
        }
    }
}

#[derive(Clone)]
struct SnapshotFile {
    dir: PathBuf,
    latest: Arc<Mutex<Option<Snapshot>>>,
}

impl SnapshotFile {
    async fn store(&self, snapshot: Snapshot) -> io::Result<()> {
        let (mut latest, dir) = (self.latest.lock().await, self.dir.clone());
        if latest
            .as_ref()
            .is_some_and(|latest| latest.meta.last_log_id > snapshot.meta.last_log_id)
        {
            return Ok(());
        }
        let write = move || {
            let mut file = File::create(dir.join("new"))?;
            file.write_all(&postcard::to_vec(&snapshot.meta).map_err(io::Error::other)?)?;
            file.write_all(&snapshot.snapshot)?;
            file.sync_data()?;
            fs::rename(dir.join("new"), dir.join("snapshot"))?;
            File::open(dir)?.sync_all().map(|()| snapshot)
        };
        *latest = Some(tokio::task::spawn_blocking(write).await??);
        Ok(())
    }
}

pub(crate) struct Builder(SnapshotFile, Snapshot);

impl RaftSnapshotBuilder<Types> for Builder {
    type SnapshotData = Vec<u8>;

    async fn build_snapshot(&mut self) -> io::Result<Snapshot> {
        self.0.store(self.1.clone()).await?;
        Ok(self.1.clone())
    }
}

impl RaftStateMachine<Types> for Machine {
    type SnapshotData = Vec<u8>;
    type SnapshotBuilder = Builder;

    async fn applied_state(
        &mut self,
    ) -> io::Result<(Option<LogIdOf<Types>>, StoredMembershipOf<Types>)> {
        Ok((
            self.applied.last_log_id,
            self.applied.last_membership.clone(),
        ))
    }

    async fn apply<S: Stream<Item = io::Result<EntryResponder<Types>>> + Unpin + Send>(
        &mut self,
        mut entries: S,
    ) -> io::Result<()> {
        while let Some((entry, responder)) = entries.try_next().await? {
            self.applied.last_log_id = Some(entry.log_id);
            match entry.payload {
                EntryPayload::Blank => {}
                EntryPayload::Normal(put) => self.map.put(put),
                EntryPayload::Membership(members) => {
                    self.applied.last_membership =
                        StoredMembershipOf::<Types>::new(Some(entry.log_id), members);
                }
            }
            if let Some(responder) = responder {
                responder.send(());
            }
        }
        Ok(())
    }

    async fn get_snapshot_builder(&mut self) -> Builder {
        let snapshot =
            postcard::to_vec(&*self.map.lock_for_snapshot()).expect("a map can be encoded");
        Builder(
            self.file.clone(),
            Snapshot {
                meta: self.applied.clone(),
                snapshot,
            },
        )
    }

    async fn install_snapshot(
        &mut self,
        meta: &SnapshotMetaOf<Types>,
        snapshot: Vec<u8>,
    ) -> io::Result<()> {
        self.map
            .replace(postcard::from_bytes(&snapshot).map_err(io::Error::other)?);
        self.applied = meta.clone();
        self.file
            .store(Snapshot {
                meta: meta.clone(),
                snapshot,
            })
            .await
    }

    async fn get_current_snapshot(&mut self) -> io::Result<Option<Snapshot>> {
        Ok(self.file.latest.lock().await.clone())
    }
}
