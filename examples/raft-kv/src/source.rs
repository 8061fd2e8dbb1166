//! Reads the state in a directory without changing it, and founds a new cluster with that state.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;
use std::{fs, io};

use anyhow::{Context, Result, ensure};
use raft_node::raft_log::Position;
use raft_node::{Config, DataDir, Inbox, Node, Transport, backup};
use raft_server_reader::{Directory, Record};

use crate::directory::{BACKUP, Owner, STATE};
use crate::store::{self, GROUP, Store};

/// A state that was copied from a backup or a data directory, of any release.
#[derive(Debug)]
pub struct Source {
    /// The server that has written it.
    pub owner: Owner,
    /// The last entry of the log, unless the source is a backup.
    pub last: Option<Position>,
    /// The directory for copies.
    work: PathBuf,
    /// The state as a map, as a backup of `raft-node`, or as both.
    map: Option<PathBuf>,
    backup: Option<PathBuf>,
}

impl Source {
    /// Reads the directory `from`. `work` must be an empty directory that outlives the result.
    ///
    /// # Errors
    ///
    /// If a server uses `from`, or it has no whole state.
    pub fn read(from: &Path, work: &Path) -> Result<Self> {
        if Directory::exists(from) {
            return Self::import(&Directory::open(from)?, work);
        }
        let is_backup = from.join(BACKUP).is_file();
        ensure!(
            is_backup || from.join("log").is_dir(),
            "{} has no log: is it a data directory?",
            from.display()
        );
        let mut source = Self {
            owner: Owner::read(from)?,
            last: None,
            work: work.to_owned(),
            map: None,
            backup: Some(from.join(BACKUP)),
        };
        if !is_backup {
            source.recover_copy(from)?;
        }
        Ok(source)
    }

    /// Like [`read`](Self::read), for a directory of `raft-server`.
    ///
    /// # Errors
    ///
    /// If its files are damaged, or the disk fails.
    pub fn import(old: &Directory, work: &Path) -> Result<Self> {
        let path = work.join(STATE);
        Store::open(&path)?.update(|rows| {
            old.replay_operations(|record| match record {
                Record::Row {
                    key,
                    value: Some(value),
                } => rows.insert(key, value),
                Record::Row { key, value: None } => rows.remove(key).map(drop),
                Record::Command { command, .. } => store::apply(rows, command).map(drop),
                Record::SavedState(_) => Err(io::Error::other(
                    "another service has written it: import it with the crate raft-server-reader",
                )),
            })
        })?;
        Ok(Self {
            owner: Owner {
                cluster: old.cluster().to_owned(),
                server: old.server(),
            },
            last: (!old.is_backup()).then(|| old.last()),
            work: work.to_owned(),
            map: Some(path),
            backup: None,
        })
    }

    /// Applies the whole log to a copy, because that changes the directory.
    fn recover_copy(&mut self, from: &Path) -> Result<()> {
        let copy = self.work.join("copy");
        let _lock = DataDir::open(from)?;
        copy_directory(from, &copy).with_context(|| format!("cannot copy {}", from.display()))?;
        let map = copy.join(STATE);
        let file = self.work.join(BACKUP);
        self.map = Some(map.clone());
        let open = move |_| Store::open(&map);
        let (term, index) = backup::recover(DataDir::open(&copy)?, GROUP, open, &file)?;
        self.last = Some(Position { term, index });
        self.backup = Some(file);
        Ok(())
    }

    /// Opens the state.
    ///
    /// # Errors
    ///
    /// If a backup is damaged, or the disk fails.
    pub fn open(&self) -> Result<Store> {
        match &self.map {
            Some(map) => Ok(Store::open(map)?),
            None => Ok(Store::open(self.found_cluster(&self.owner)?.join(STATE))?),
        }
    }

    /// Returns a new data directory, whose server is the only member of a cluster with the state.
    ///
    /// # Errors
    ///
    /// As [`open`](Self::open).
    pub fn found_cluster(&self, owner: &Owner) -> Result<PathBuf> {
        let created = self.work.join(BACKUP);
        if self.backup.is_none() {
            backup::create(&self.open()?, &created)?;
        }
        let data = self.work.join("data");
        let runtime = tokio::runtime::Builder::new_current_thread().build()?;
        runtime.block_on(restore(
            self.backup.as_ref().unwrap_or(&created),
            &data,
            owner,
        ))?;
        owner.write(&data)?;
        Ok(data)
    }
}

async fn restore(backup: &Path, data: &Path, owner: &Owner) -> Result<()> {
    // The server gets its address at its next start.
    let mut config = Config::new(&owner.cluster, owner.server, "none");
    config.election_timeout = Duration::from_millis(100);
    config.request_timeout = Duration::from_secs(600);
    let members = BTreeMap::from([(owner.server, config.address.clone())]);
    let map = data.join(STATE);
    let open = move |_| Store::open(&map);
    let node = Node::bootstrap(config, DataDir::open(data)?, NoNetwork, open).await?;
    let group = node.restore_group(GROUP, &members, backup).await?;
    // After its first election, the directory belongs to a cluster.
    group.read_index().await?;
    Ok(node.shutdown().await?)
}

struct NoNetwork;

impl Transport for NoNetwork {
    fn start(&mut self, _: Inbox) -> io::Result<()> {
        Ok(())
    }

    fn send(&mut self, _: &str, _: Vec<u8>) {}
}

fn copy_directory(from: &Path, to: &Path) -> io::Result<()> {
    for name in ["log", "snapshots"] {
        durable_files::create_dir_all(&to.join(name))?;
        for entry in fs::read_dir(from.join(name))? {
            let entry = entry?;
            fs::copy(entry.path(), to.join(name).join(entry.file_name()))?;
        }
    }
    // Without the map, the log and the snapshot may still be enough.
    match fs::copy(from.join(STATE), to.join(STATE)) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        _ => Ok(()),
    }
}
