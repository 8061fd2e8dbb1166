//! Checks that all processes use one storage and the same settings. Otherwise they would commit
//! output on snapshots that cannot be restored.
//!
//! Each process writes a file with a random name. The followers look for the leader's file, and the
//! leader for theirs. The file lists the settings.

use std::hash::{BuildHasher, RandomState};
use std::io;

use chandy_lamport::Storage;

use super::connection_error;
use crate::TaskError;
use crate::runtime::any_storage::AnyStorage;
use crate::runtime::control_link::ControlLink;

/// Runs the check in the leader, which must hold the storage's lock.
pub(super) fn check_as_leader(
    storage: &mut AnyStorage<'_>,
    followers: &mut [ControlLink],
    settings: &[String],
) -> Result<(), TaskError> {
    // No run ever resumes from a storage in memory, so it need not be shared.
    if followers.is_empty() || !storage.is_lasting() {
        return send_to_all(followers, &None::<u64>);
    }
    let own = write_probe(storage, settings).map_err(probe_error)?;
    let verdict = find_followers(storage, own, followers, settings);
    // This also deletes the files of runs that crashed during the check.
    let cleared = storage.names().and_then(|names| {
        let mut probes = names.iter().filter(|name| name.contains(PROBE_LABEL));
        probes.try_for_each(|name| storage.delete(name))
    });
    let verdict = verdict?.and(cleared);
    let sent = send_to_all(followers, &verdict);
    verdict.map_err(probe_error).and(sent)
}

/// Returns the reason, if the processes do not see each other's files, or their settings differ.
fn find_followers(
    storage: &AnyStorage<'_>,
    own: u64,
    followers: &mut [ControlLink],
    settings: &[String],
) -> Result<Result<(), String>, TaskError> {
    send_to_all(followers, &Some(own))?;
    let mut verdict = Ok(());
    for (process, follower) in (1..).zip(followers) {
        let probe: Result<u64, String> = follower.receive().map_err(connection_error)?;
        let found = probe.and_then(|probe| find_probe(storage, probe, settings));
        let found = found.map_err(|reason| format!("process {process}: {reason}"));
        verdict = verdict.and(found);
    }
    Ok(verdict)
}

pub(super) fn check_as_follower(
    storage: &mut AnyStorage<'_>,
    leader: &mut ControlLink,
    settings: &[String],
) -> Result<(), TaskError> {
    let Some(probe) = leader.receive().map_err(connection_error)? else {
        return Ok(());
    };
    let own = find_probe(storage, probe, settings).and_then(|()| write_probe(storage, settings));
    let verdict: io::Result<Result<(), String>> = leader.send(&own).and_then(|()| leader.receive());
    if let (Ok(own), false) = (own, matches!(verdict, Ok(Ok(())))) {
        // The leader may not see this file. The check has failed anyway, so ignore an error.
        _ = storage.delete(&probe_name(own));
    }
    verdict.map_err(connection_error)?.map_err(probe_error)
}

fn write_probe(storage: &mut AnyStorage<'_>, settings: &[String]) -> Result<u64, String> {
    let probe = RandomState::new().hash_one(std::process::id());
    let text = settings.join("\n");
    storage
        .put(&probe_name(probe), text.as_bytes())
        .map(|()| probe)
}

fn find_probe(storage: &AnyStorage<'_>, probe: u64, settings: &[String]) -> Result<(), String> {
    let text = "its storage is not shared with the first process. Give all processes one \
                directory on a shared file system, or one object store";
    let found = storage.read(&probe_name(probe))?.ok_or(text)?;
    let found = String::from_utf8_lossy(&found);
    let mut pairs = settings.iter().zip(found.lines());
    match pairs.find(|(own, other)| own != other) {
        Some((own, other)) => Err(format!(
            "it has {own}, but another process has {other}. Give all processes the same settings"
        )),
        None => Ok(()),
    }
}

fn send_to_all(links: &mut [ControlLink], what: &impl serde::Serialize) -> Result<(), TaskError> {
    let sent = links.iter_mut().try_for_each(|link| link.send(what));
    sent.map_err(connection_error)
}

fn probe_name(probe: u64) -> String {
    format!("{PROBE_LABEL}{probe:016x}")
}

fn probe_error(reason: String) -> TaskError {
    TaskError::io("checking the storage")(io::Error::other(reason))
}

/// Recovery reads digits between `-` and `.` as a snapshot ID, so the label has neither.
const PROBE_LABEL: &str = "dataflow_storage_probe_";
