//! Sorts events chronologically, for example after several clients' logs were concatenated.
//!
//! Text order is kept unless `:time` decreases, in which case events are sorted by it. Without any
//! `:time`, the same applies to `:index`.

use std::cmp::Ordering;
use std::collections::{BTreeMap, BTreeSet};

use crate::edn::{Edn, Value};
use crate::events::{Event, parse_process_number};
use crate::read_error::ReadError;

/// Sorts events chronologically, by the rules in the module documentation.
pub(crate) fn sort_events(events: Vec<Event<'_>>) -> Result<Vec<Event<'_>>, ReadError> {
    let times = event_timestamps(&events, "time");
    if let Some(back) = first_decrease(&times) {
        let Some(times) = times.into_iter().collect::<Option<Vec<_>>>() else {
            return Err(events[back].edn.expected(
                "events in the order in which they happened, or a :time for each: here the times go back",
            ));
        };
        let mut all: Vec<_> = times.into_iter().zip(events).collect();
        // Events of the same time stay in the order of the text.
        all.sort_by(|(one, _), (other, _)| one.compare(other).unwrap_or(Ordering::Equal));
        return Ok(all
            .chunk_by(|(one, _), (other, _)| one.compare(other) == Some(Ordering::Equal))
            .enumerate()
            .flat_map(|(number, same)| order_ties(number, same.iter().map(|(_, event)| event)))
            .collect());
    }
    let has_times = times.iter().any(Option::is_some);
    let indexes = event_timestamps(&events, "index");
    let Some(back) = first_decrease(&indexes).filter(|_| !has_times) else {
        return Ok(events);
    };
    let all = indexes.into_iter().collect::<Option<BTreeSet<_>>>();
    let Some(order) = all.filter(|all| all.len() == events.len()) else {
        return Err(events[back].edn.expected(
            "events in the order in which they happened: here :index restarts, and there is no :time",
        ));
    };
    let place = |event: &Event<'_>| {
        let index = event.edn.field("index").and_then(Timestamp::from_edn);
        index.map_or(0, |index| order.range(..index).count())
    };
    let mut events = events;
    events.sort_by_cached_key(place);
    Ok(events)
}

/// Orders events with equal timestamps. An operation invoked just as another returns is concurrent
/// with it, so invocations go first, subject to each client's own order. If several clients both
/// return and invoke at this time, all the events become one tie group.
fn order_ties<'e, 't: 'e>(
    number: usize,
    same: impl Iterator<Item = &'e Event<'t>>,
) -> Vec<Event<'t>> {
    let mut clients: BTreeMap<_, Vec<_>> = BTreeMap::new();
    for event in same {
        clients
            .entry(parse_process_number(&event.edn))
            .or_default()
            .push(event.clone());
    }
    let begins = |event: &Event<'_>| {
        let kind = event.edn.field("type").and_then(Edn::name);
        kind == Some("invoke")
    };
    let invokes_again =
        |events: &[Event<'_>]| events.iter().skip_while(|event| begins(event)).any(begins);
    let invoking_again = clients
        .values()
        .filter(|events| invokes_again(events))
        .count();
    if invoking_again > 1 {
        let mut all: Vec<_> = clients.into_values().flatten().collect();
        all.iter_mut()
            .for_each(|event| event.tie_group = Some(number));
        return all;
    }
    let (mut first, mut last) = (Vec::new(), Vec::new());
    for events in clients.into_values() {
        let invokes_again = invokes_again(&events);
        let ends = events
            .iter()
            .position(|event| !begins(event))
            .unwrap_or(events.len());
        let mut events = events.into_iter();
        first.extend(events.by_ref().take(ends));
        match invokes_again {
            true => last.splice(0..0, events).for_each(drop),
            false => last.extend(events),
        }
    }
    first.extend(last);
    first
}

/// An event's `:time` or `:index`.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Timestamp {
    /// A fixed-point number with nine decimal places.
    Number(i128),
    /// An ISO 8601 timestamp, which sorts lexicographically.
    Text(String),
}

impl Timestamp {
    fn from_edn(value: &Edn<'_>) -> Option<Self> {
        let text = match &value.value {
            Value::Integer(_) | Value::Word => value.text,
            Value::Text(text) => text,
            _ => return None,
        };
        let is_date = text.contains('T') && text.starts_with(|first: char| first.is_ascii_digit());
        parse_decimal_as_nanos(text)
            .map(Self::Number)
            .or_else(|| is_date.then(|| Self::Text(text.to_owned())))
    }

    /// Compares two timestamps. Returns `None` if their formats differ.
    fn compare(&self, other: &Self) -> Option<Ordering> {
        match (self, other) {
            (Self::Number(one), Self::Number(other)) => Some(one.cmp(other)),
            (Self::Text(one), Self::Text(other)) if one.len() == other.len() => {
                Some(one.cmp(other))
            }
            _ => None,
        }
    }
}

fn parse_decimal_as_nanos(number: &str) -> Option<i128> {
    let (whole, part) = number.split_once('.').unwrap_or((number, ""));
    let is_number = part.len() <= 9 && part.bytes().all(|digit| digit.is_ascii_digit());
    let digits = format!("{whole}{part:0<9}");
    digits
        .parse()
        .ok()
        .filter(|_| is_number && !whole.is_empty())
}

fn event_timestamps(events: &[Event<'_>], name: &str) -> Vec<Option<Timestamp>> {
    let stamp = |event: &Event<'_>| event.edn.field(name).and_then(Timestamp::from_edn);
    let all: Vec<_> = events.iter().map(stamp).collect();
    let known: Vec<_> = all.iter().flatten().collect();
    let comparable = known.windows(2).all(|two| two[0].compare(two[1]).is_some());
    // Ignore all timestamps if their formats differ, because they cannot be compared.
    if comparable {
        all
    } else {
        vec![None; events.len()]
    }
}

/// The first event whose timestamp decreases.
fn first_decrease(stamps: &[Option<Timestamp>]) -> Option<usize> {
    let mut last: Option<&Timestamp> = None;
    stamps.iter().position(|stamp| {
        let Some(stamp) = stamp else {
            return false;
        };
        let is_back = last.is_some_and(|last| stamp.compare(last) == Some(Ordering::Less));
        last = Some(stamp);
        is_back
    })
}
