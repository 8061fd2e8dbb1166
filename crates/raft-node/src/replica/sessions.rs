//! Keeps a retried command from being applied twice (Raft dissertation, section 6.3).
//!
//! A session starts with its first command. A retry must not restart an evicted session, so each
//! command carries an index that was committed before its first attempt. Any earlier attempt would
//! have been applied after that index. The command is therefore new if no session that was active
//! after that index has been evicted. This check needs no clock.
//!
//! A session keeps each reply until a later command says that the client has it. A *release* says
//! only that: its sequence number is 0, which is below that of every pending command, so it is
//! never applied.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::mem;

use raft_log::Index;
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

use super::named::Name;
use crate::codec::{self, EncodedResult};

/// The limits at which sessions are evicted. They affect the replicated state, so they must not
/// change.
const SESSIONS_MAX: usize = 16_384;
const IDLE_MILLIS_MAX: u64 = 3_600_000;
/// The capacity that a session without replies keeps for the next ones.
const REPLIES_KEPT: usize = 4;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct CommandId {
    #[serde(with = "postcard::fixint::le")]
    pub(crate) session: u64,
    pub(crate) sequence: u64,
    /// The lowest sequence number for which the client still awaits a reply.
    pub(crate) first_pending: u64,
    pub(crate) committed_before: Index,
}

impl CommandId {
    /// In place of `committed_before`, this marks a command that its caller has named.
    const NAMED: Index = Index::MAX;

    /// The ID of a command that its caller has named. End users may choose names, so the session
    /// and the sequence number together hold 128 bits of a cryptographic hash. The hash of the
    /// command takes the place of `first_pending`.
    pub(crate) fn named(name: &[u8], command_hash: u64) -> Self {
        let hash = Sha256::digest(name);
        let (words, _) = hash.as_chunks();
        Self {
            session: u64::from_le_bytes(words[0]),
            sequence: u64::from_le_bytes(words[1]).max(1),
            first_pending: command_hash,
            committed_before: Self::NAMED,
        }
    }

    /// The ID that releases a session's replies below `first_pending`.
    pub(crate) fn release(session: u64, first_pending: u64) -> Self {
        Self {
            session,
            sequence: 0,
            first_pending,
            committed_before: 0,
        }
    }

    pub(super) fn name(self) -> Name {
        (u128::from(self.session) << 64 | u128::from(self.sequence)).to_le_bytes()
    }

    pub(crate) fn is_named(self) -> bool {
        self.committed_before == Self::NAMED
    }

    pub(crate) fn is_release(self) -> bool {
        self.sequence == 0 && self.first_pending > 0
    }
}

#[derive(Serialize, Deserialize)]
struct Session {
    /// The index and the wall-clock time of the last command. The index is 0 for a named command,
    /// whose eviction must not make other clients' commands expire.
    last_used: (Index, u64),
    first_pending: u64,
    /// The cached replies, by ascending sequence number. A reply is `None` if an earlier release
    /// could not store it.
    replies: VecDeque<(u64, Option<EncodedResult>)>,
}

#[derive(Default, Serialize, Deserialize)]
pub(super) struct Sessions {
    sessions: BTreeMap<u64, Session>,
    /// The highest log index at which any evicted session was last used.
    pub(super) evicted: Index,
    /// The buckets whose sessions have changed since an engine last stored them.
    #[serde(skip)]
    changed: BTreeSet<u8>,
    #[serde(skip)]
    tracks_changes: bool,
    /// The size of all cached replies.
    #[serde(skip)]
    pub(super) reply_bytes: u64,
}

impl Session {
    fn reply_bytes(&self) -> u64 {
        self.replies
            .iter()
            .map(|it| size_of_reply(it.1.as_ref()))
            .sum()
    }
}

fn size_of_reply(reply: Option<&EncodedResult>) -> u64 {
    (size_of::<(u64, Option<EncodedResult>)>() + reply.map_or(0, |it| it.len())) as u64
}

/// Sessions are stored in buckets, so that a batch rewrites only a few. Their IDs are random.
fn bucket_of(session: u64) -> u8 {
    session.to_be_bytes()[0]
}

impl Sessions {
    /// Calls `apply` if the command is new. Returns its reply, unless that is no longer known.
    pub(super) fn apply_once<E>(
        &mut self,
        id: CommandId,
        last_used: (Index, u64),
        apply: impl FnOnce() -> Result<EncodedResult, E>,
    ) -> Result<Option<&EncodedResult>, E> {
        if self.sessions.len() >= SESSIONS_MAX {
            let mut uses: Vec<_> = self.sessions.values().map(|it| it.last_used).collect();
            let (_, &mut first_kept, _) = uses.select_nth_unstable(SESSIONS_MAX / 4);
            self.evict(|used| used < first_kept);
        }
        let session = self.sessions.entry(id.session).or_insert_with(|| Session {
            last_used,
            first_pending: 0,
            replies: VecDeque::new(),
        });
        if self.tracks_changes {
            self.changed.insert(bucket_of(id.session));
        }
        session.last_used = last_used;
        session.first_pending = session.first_pending.max(id.first_pending);
        let replies = &mut session.replies;
        while let Some((_, reply)) = replies.pop_front_if(|it| it.0 < session.first_pending) {
            self.reply_bytes -= size_of_reply(reply.as_ref());
        }
        if replies.is_empty() {
            replies.shrink_to(REPLIES_KEPT);
        }
        let found = match replies.back() {
            Some((last, _)) if *last < id.sequence => Err(replies.len()),
            _ => replies.binary_search_by_key(&id.sequence, |(sequence, _)| *sequence),
        };
        let is_forgotten =
            id.sequence < session.first_pending || id.committed_before < self.evicted;
        // The caller has looked a name up. Another name may have the same session.
        let is_new_name = id.is_named() && !id.is_release();
        let at = match found {
            Ok(at) => at,
            // Do not apply a command whose reply may have been discarded. Its session may have been
            // evicted, and then restarted by a newer command.
            Err(_) if is_forgotten && !is_new_name => return Ok(None),
            Err(at) => {
                let reply = apply()?;
                self.reply_bytes += size_of_reply(Some(&reply));
                replies.insert(at, (id.sequence, Some(reply)));
                at
            }
        };
        Ok(replies[at].1.as_ref())
    }

    /// Returns the reply to a command, if that is cached.
    pub(super) fn reply(&self, id: CommandId) -> Option<&EncodedResult> {
        let mut replies = self.sessions.get(&id.session)?.replies.iter();
        replies.find(|it| it.0 == id.sequence)?.1.as_ref()
    }

    /// Returns the releases that free half of the cached replies, the oldest first.
    pub(super) fn oldest_releases(&self) -> Vec<CommandId> {
        let mut by_age = Vec::from_iter(&self.sessions);
        by_age.sort_by_key(|(_, session)| session.last_used.1);
        let mut remaining = self.reply_bytes;
        let mut releases = Vec::new();
        for (id, session) in by_age {
            if remaining <= self.reply_bytes / 2 {
                break;
            }
            if let Some((last, _)) = session.replies.back() {
                remaining -= session.reply_bytes();
                let mut release = CommandId::release(*id, last.saturating_add(1));
                if session.last_used.0 == 0 {
                    release.committed_before = CommandId::NAMED;
                }
                releases.push(release);
            }
        }
        releases
    }

    pub(super) fn evict_idle(&mut self, unix_millis: u64) {
        self.evict(|(_, used)| unix_millis.saturating_sub(used) > IDLE_MILLIS_MAX);
    }

    fn evict(&mut self, is_old: impl Fn((Index, u64)) -> bool) {
        self.sessions.retain(|id, session| {
            if is_old(session.last_used) {
                self.changed.insert(bucket_of(*id));
                self.reply_bytes -= session.reply_bytes();
                self.evicted = self.evicted.max(session.last_used.0);
            }
            !is_old(session.last_used)
        });
    }

    /// Returns the buckets that have changed since the previous call. The first call returns all
    /// that have sessions.
    pub(super) fn take_changed_buckets(&mut self) -> BTreeSet<u8> {
        if !mem::replace(&mut self.tracks_changes, true) {
            self.changed
                .extend(self.sessions.keys().copied().map(bucket_of));
        }
        mem::take(&mut self.changed)
    }

    /// Adds the sessions of a bucket.
    pub(super) fn merge(&mut self, bucket: Self) {
        self.sessions.extend(bucket.sessions);
    }

    /// Computes what decoding has left out.
    pub(super) fn measure(&mut self) {
        self.reply_bytes = self.sessions.values().map(Session::reply_bytes).sum();
    }

    /// Appends the sessions of one bucket in the encoding of `Self`, unless it has none.
    pub(super) fn encode_bucket(&self, bucket: u8, output: &mut Vec<u8>) {
        let first = u64::from(bucket) << 56;
        let sessions = Vec::from_iter(self.sessions.range(first..=first | u64::MAX >> 8));
        if !sessions.is_empty() {
            codec::append(&(sessions, self.evicted), output);
        }
    }
}

#[test]
fn retry_after_eviction_is_not_applied_again() {
    let mut sessions = Sessions::default();
    let mut run = |session, sequence, committed_before, index| {
        let id = CommandId {
            session,
            sequence,
            first_pending: 1,
            committed_before,
        };
        let apply = || Ok::<_, ()>(u64::to_le_bytes(index).to_vec().into());
        let reply = sessions.apply_once(id, (index, 0), apply).unwrap()?;
        reply.first_chunk().copied().map(u64::from_le_bytes)
    };
    assert_eq!([run(0, 1, 0, 1), run(0, 1, 0, 2)], [Some(1); 2]);
    for index in 3..20_000 {
        assert_eq!(run(index, 1, index - 1, index), Some(index));
    }
    assert_eq!(run(0, 2, 19_999, 20_000), Some(20_000));
    assert_eq!(run(0, 1, 0, 20_001), None);
}

#[test]
fn name_is_the_start_of_its_sha_256_and_shares_no_reply() {
    // FIPS 180-2, appendix B.1.
    let id = CommandId::named(b"abc", 1);
    assert_eq!(id.session.swap_bytes(), 0xba78_16bf_8f01_cfea);
    assert_eq!(id.sequence.swap_bytes(), 0x4141_40de_5dae_2223);

    let mut sessions = Sessions::default();
    let mut run = |id, byte| {
        let reply = sessions.apply_once(id, (0, 0), || Ok::<_, ()>(vec![byte].into()));
        reply.unwrap().map(|it| it[0])
    };
    let other = CommandId { sequence: 5, ..id };
    assert_ne!(other.name(), id.name());
    assert_eq!(run(id, 1), Some(1));
    assert_eq!(run(CommandId::release(id.session, u64::MAX), 0), None);
    assert_eq!(run(other, 2), Some(2));
}
