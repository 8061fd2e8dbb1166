//! Decides key-value histories without a search when the written pieces are distinguishable.
//!
//! A string that was read then identifies its writers: its suffix is the last append, and so on
//! back to a put or the empty string. Timestamps usually disambiguate writers of equal pieces. An
//! observed append acts as a compare-and-set from the old string to the new one. An unobserved
//! append is overwritten before any read, so it acts as a write. The result is a register history
//! with unique values.

use rustc_hash::{FxBuildHasher, FxHashMap};

use crate::unique::unique_writes_after;
use crate::{
    KeyValueInput, KeyValueOutput, KeyValueRequest, Operation, RegisterInput, RegisterOutput,
    Response, Shortcut,
};

type KeyValueOp<'a> = Operation<&'a KeyValueInput, &'a KeyValueOutput>;

/// An operation on a register that holds string IDs.
type RegisterOp = Operation<RegisterInput<usize>, RegisterOutput<usize>>;

/// Maximum number of distinct append lengths, each of which is tried as a suffix.
const LENGTHS_MAX: usize = 64;

/// Maximum number of operations that write the same piece.
const DUPLICATES_MAX: usize = 8;

/// The ID of the initial string. Any other string's ID is its writer's index plus one.
const EMPTY: usize = 0;

/// Decides the history of one key without a search, provided that each string that was read
/// identifies its writers.
pub(crate) fn unique_pieces(part: &[KeyValueOp<'_>]) -> Shortcut {
    match as_register(part) {
        Ok(operations) => {
            let operations: Vec<_> = operations.iter().map(Operation::as_ref).collect();
            unique_writes_after(Some(&EMPTY), &operations)
        }
        Err(shortcut) => shortcut,
    }
}

/// Translates to a register history, or returns an early verdict.
fn as_register(part: &[KeyValueOp<'_>]) -> Result<Vec<RegisterOp>, Shortcut> {
    let mut strings = StringIndex::from_writes(part).ok_or(Shortcut::NotApplicable)?;
    let read = strings.attribute_reads()?;
    let translate = |(index, operation): (usize, &KeyValueOp<'_>)| {
        let (input, output) = match (&operation.input.request, operation.output()) {
            (KeyValueRequest::Get, None | Some(KeyValueOutput::Value(_))) => {
                let value = RegisterOutput::Value(Some(read[index]));
                (RegisterInput::Read, value)
            }
            // The response does not match the request type.
            (KeyValueRequest::Get, _) | (_, Some(KeyValueOutput::Value(_))) => {
                return Err(Shortcut::NotLinearizable);
            }
            _ => strings.as_register_write(index),
        };
        Ok(Operation {
            process: operation.process,
            input,
            invoked: operation.invoked,
            response: operation
                .returned()
                .map(|returned| Response { output, returned }),
        })
    };
    part.iter().enumerate().map(translate).collect()
}

/// The written pieces, and the observed strings that they produced.
struct StringIndex<'a> {
    part: &'a [KeyValueOp<'a>],
    /// The last writer of each piece. `previous_writer` links to earlier ones.
    writers: FxHashMap<(WriteKind, &'a [u8]), usize>,
    previous_writer: Vec<Option<usize>>,
    /// The distinct lengths of appended pieces.
    lengths: Vec<usize>,
    /// The earliest return of a write, after which the string cannot be empty.
    first_return: u64,
    /// The string that each operation produced, if observed.
    made: Vec<Option<ObservedString<'a>>>,
}

/// Whether a piece replaces or extends the string.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum WriteKind {
    Put,
    Append,
}

/// The string after an operation that wrote.
#[derive(Clone, Copy, Debug)]
struct ObservedString<'a> {
    text: &'a [u8],
    /// The ID of the previous string.
    before: usize,
    /// The latest invocation time among the string's writers.
    invoked: u64,
}

impl<'a> StringIndex<'a> {
    /// Indexes the writes. Returns `None` for an empty piece or if a limit is exceeded.
    fn from_writes(part: &'a [KeyValueOp<'a>]) -> Option<Self> {
        let mut strings = Self {
            part,
            writers: FxHashMap::with_capacity_and_hasher(part.len(), FxBuildHasher),
            previous_writer: vec![None; part.len()],
            lengths: Vec::new(),
            first_return: u64::MAX,
            made: vec![None; part.len()],
        };
        for (index, operation) in part.iter().enumerate() {
            let Some((kind, piece)) = written_string(operation) else {
                continue;
            };
            if kind == WriteKind::Append && !strings.lengths.contains(&piece.len()) {
                strings.lengths.push(piece.len());
            }
            strings.previous_writer[index] = strings.writers.insert((kind, piece), index);
            if piece.is_empty()
                || strings.lengths.len() > LENGTHS_MAX
                || strings.writers_of(kind, piece).count() > DUPLICATES_MAX
            {
                return None;
            }
            let returned = operation.returned().unwrap_or(u64::MAX);
            strings.first_return = strings.first_return.min(returned);
        }
        Some(strings)
    }

    /// Attributes every string read to its writers, and returns each operation's string ID.
    fn attribute_reads(&mut self) -> Result<Vec<usize>, Shortcut> {
        let mut reads = Vec::with_capacity(self.part.len());
        for (index, operation) in self.part.iter().enumerate() {
            if let Some(response) = &operation.response
                && let KeyValueOutput::Value(text) = response.output
            {
                reads.push((response.returned, index, text.as_bytes()));
            }
        }
        // Start with the earliest reads, which have the fewest candidate writers.
        reads.sort_unstable();
        let mut read = vec![EMPTY; self.part.len()];
        for (returned, index, text) in reads {
            read[index] = self.attribute_string(text, returned)?;
        }
        Ok(read)
    }

    /// Records the writers of a string that was read by time `returned`, and returns its ID.
    fn attribute_string(&mut self, text: &'a [u8], returned: u64) -> Result<usize, Shortcut> {
        let (mut unknown, mut length, mut number) = (Vec::new(), text.len(), EMPTY);
        while length > 0 {
            let string = &text[..length];
            let start = self.last_piece(string)?;
            let is_known =
                |writer: &usize| self.made[*writer].is_some_and(|made| made.text == string);
            if let Some(writer) = self.suffix_writers(string, start).find(is_known) {
                if self.could_be_rebuilt(string, returned)? {
                    return Err(Shortcut::NotApplicable);
                }
                number = writer + 1;
                break;
            }
            unknown.push((start, length));
            length = start;
        }
        for (start, length) in unknown.into_iter().rev() {
            number = self.attribute_piece(&text[..length], start, number, returned)?;
        }
        Ok(number)
    }

    /// Whether unattributed writes could have rebuilt a known string by time `returned`.
    fn could_be_rebuilt(&self, string: &[u8], returned: u64) -> Result<bool, Shortcut> {
        let mut length = string.len();
        while length > 0 {
            let string = &string[..length];
            let start = self.last_piece(string)?;
            let is_free = |writer: usize| {
                self.made[writer].is_none() && self.part[writer].invoked <= returned
            };
            if !self.suffix_writers(string, start).any(is_free) {
                return Ok(false);
            }
            length = start;
        }
        Ok(true)
    }

    /// The offset of a string's last piece. Fails if there is none or it is ambiguous.
    fn last_piece(&self, string: &[u8]) -> Result<usize, Shortcut> {
        let starts = self
            .lengths
            .iter()
            .filter_map(|length| string.len().checked_sub(*length));
        let appended = starts.filter(|start| self.is_written(WriteKind::Append, &string[*start..]));
        let put = self.is_written(WriteKind::Put, string).then_some(0);
        let mut starts = appended.chain(put);
        match starts.next() {
            Some(start) if starts.all(|other| other == start) => Ok(start),
            Some(_) => Err(Shortcut::NotApplicable),
            None => Err(Shortcut::NotLinearizable),
        }
    }

    /// Finds the write that turned string `before` into `string`, whose last piece is at `start`.
    /// Returns the new string's ID.
    fn attribute_piece(
        &mut self,
        string: &'a [u8],
        start: usize,
        before: usize,
        returned: u64,
    ) -> Result<usize, Shortcut> {
        let invoked = before
            .checked_sub(1)
            .and_then(|writer| self.made[writer])
            .map_or(0, |made| made.invoked);
        let mut writers = self.suffix_writers(string, start).filter(|&writer| {
            let operation = &self.part[writer];
            let to_nothing =
                start == 0 && written_string(operation) == Some((WriteKind::Append, string));
            // Each write takes effect at most once.
            self.made[writer].is_none()
                && operation.invoked <= returned
                && operation
                    .returned()
                    .is_none_or(|returned| returned >= invoked)
                && !(to_nothing && operation.invoked > self.first_return)
        });
        let writer = match (writers.next(), writers.next()) {
            (Some(writer), None) => writer,
            (None, _) => return Err(Shortcut::NotLinearizable),
            (Some(_), Some(_)) => return Err(Shortcut::NotApplicable),
        };
        drop(writers);
        self.made[writer] = Some(ObservedString {
            text: string,
            before,
            invoked: invoked.max(self.part[writer].invoked),
        });
        Ok(writer + 1)
    }

    /// The candidate writers of the last piece of `string`, which is at `start`.
    fn suffix_writers(&self, string: &[u8], start: usize) -> impl Iterator<Item = usize> {
        let put = (start == 0).then(|| self.writers_of(WriteKind::Put, string));
        let appended = self.writers_of(WriteKind::Append, &string[start..]);
        appended.chain(put.into_iter().flatten())
    }

    fn writers_of(&self, kind: WriteKind, piece: &[u8]) -> impl Iterator<Item = usize> {
        let last = self.writers.get(&(kind, piece)).copied();
        std::iter::successors(last, |writer| self.previous_writer[*writer])
    }

    fn is_written(&self, kind: WriteKind, piece: &[u8]) -> bool {
        self.writers.contains_key(&(kind, piece))
    }

    /// The register input and output equivalent to the put or append at `index`.
    fn as_register_write(&self, index: usize) -> (RegisterInput<usize>, RegisterOutput<usize>) {
        let new = index + 1;
        match (written_string(&self.part[index]), self.made[index]) {
            (Some((WriteKind::Append, _)), Some(ObservedString { before, .. })) => (
                RegisterInput::CompareAndSet {
                    expected: before,
                    new,
                },
                RegisterOutput::Swapped(true),
            ),
            _ => (RegisterInput::Write(new), RegisterOutput::Written),
        }
    }
}

fn written_string<'a>(operation: &KeyValueOp<'a>) -> Option<(WriteKind, &'a [u8])> {
    match &operation.input.request {
        KeyValueRequest::Get => None,
        KeyValueRequest::Put(text) => Some((WriteKind::Put, text.as_bytes())),
        KeyValueRequest::Append(text) => Some((WriteKind::Append, text.as_bytes())),
    }
}
