//! Trending topics: the most frequent hashtags in the posts of the last hour.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::sync::Arc;

use dataflow::{Stream, Time, Windows};
use parking_lot::Mutex;
use unicode_normalization::UnicodeNormalization;
use unicode_normalization::char::is_combining_mark;

use super::time::{format_time, parse_leading_time};

/// The topics of a post, without duplicates: `2026-12-21T10:00:00Z I like #rust`.
pub(crate) fn parse_post(line: &str) -> Option<(Time, BTreeSet<String>)> {
    let (time, text) = parse_leading_time(line)?;
    let mut topics = BTreeSet::new();
    for word in text.split_whitespace() {
        // Strip URLs, because their fragments are not hashtags. Character references such as
        // `&#39;` are skipped below.
        let word = word.split_once("://").map_or(word, |(before, _)| before);
        for (start, sign) in word.match_indices(['#', '\u{ff03}']) {
            let after = &word[start + sign.len()..];
            let (topic, rest) =
                after.split_at(after.find(|c| !is_hashtag_char(c)).unwrap_or(after.len()));
            if rest.starts_with(char::REPLACEMENT_CHARACTER) {
                return None;
            }
            let is_reference = word[..start].ends_with('&') && rest.starts_with(';');
            if !is_reference && topic.starts_with(|c: char| c.is_alphanumeric() || c == '_') {
                topics.insert(normalize_topic(topic.trim_end_matches(JOINERS)));
            }
        }
    }
    Some((time, topics))
}

fn is_hashtag_char(c: char) -> bool {
    c.is_alphanumeric() || c == '_' || is_combining_mark(c) || JOINERS.contains(&c)
}

/// Normalizes a topic's case and character width, so that equivalent spellings match.
fn normalize_topic(topic: &str) -> String {
    if topic.is_ascii() {
        return topic.to_ascii_lowercase();
    }
    let mut folded = String::new();
    for c in topic.chars() {
        match c {
            // Apply NFKC only to this range, because elsewhere it would also split Thai and Lao
            // vowels.
            '\u{fb00}'..='\u{ffef}' => folded.extend(c.nfkc()),
            // Map the Turkish dotted I directly to `i`, because lowercasing it would add a second
            // dot.
            '\u{130}' => folded.push('i'),
            _ => folded.push(c),
        }
    }
    folded.to_lowercase().nfc().collect()
}

/// The most frequent topics first, and those with the same count by name.
type Ranking = BTreeSet<(Reverse<u64>, String)>;

/// Inserts a topic into `best` if it is among the `top` most frequent so far, and returns whether
/// it was inserted.
fn insert_if_ranked(best: &mut Ranking, topic: &str, count: u64, top: usize) -> bool {
    let beats = |(last, name): &(_, String)| (Reverse(count), topic) < (*last, name);
    let is_ranked = best.len() < top || best.last().is_none_or(beats);
    if is_ranked {
        best.insert((Reverse(count), topic.to_owned()));
        if best.len() > top {
            best.pop_last();
        }
    }
    is_ranked
}

pub(crate) fn rank_topics(
    posts: Stream<(Time, BTreeSet<String>)>,
    minutes: u64,
    top: usize,
) -> Stream<String> {
    let length = minutes * MINUTE;
    let topics = posts.flat_map(|(time, topics), each| {
        each.extend(topics.into_iter().map(|topic| (topic, time)));
    });
    let counts = topics.key_by(|(topic, _)| topic.clone()).window(
        "count",
        1,
        Windows::sliding(length, MINUTE),
        |(_, time)| *time,
        || 0u64,
        |count, _| *count += 1,
    );
    // Filter out counts that are too low to be ranked, so that they do not fill the next task's
    // queue. The filter's own ranking is not saved in snapshots, because losing it only lets more
    // counts through.
    let current = Arc::new(Mutex::new((0, Ranking::new())));
    let counts = counts.filter(move |(topic, start, count)| {
        let mut current = current.lock();
        if current.0 != *start {
            *current = (*start, Ranking::new());
        }
        insert_if_ranked(&mut current.1, topic, *count, top)
    });
    // Rank together all topic windows that end in the same minute, as soon as they have ended.
    let ranks = counts.hold_watermark(0).key_by(|_| ()).window(
        "rank",
        1,
        Windows::tumbling(MINUTE),
        move |(_, start, _)| start + length - 1,
        Ranking::new,
        move |best, (topic, _, count)| _ = insert_if_ranked(best, &topic, count, top),
    );
    ranks.map(|((), start, best)| {
        let best = best
            .iter()
            .map(|(count, topic)| format!("#{topic} {}", count.0));
        let best: Vec<_> = best.collect();
        format!("{}  {}", format_time(start + MINUTE), best.join(", "))
    })
}

const MINUTE: Time = 60_000;
/// Characters within words of Persian, Indic scripts, Catalan, Hebrew, Tibetan and Japanese.
const JOINERS: [char; 8] = [
    '\u{200c}', '\u{200d}', '\u{b7}', '\u{5be}', '\u{5f3}', '\u{5f4}', '\u{f0b}', '\u{30fb}',
];
