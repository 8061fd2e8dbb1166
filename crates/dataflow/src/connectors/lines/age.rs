//! Orders rotated log files by the dates or numbers in their names.

use std::cmp::Reverse;

/// The date or sequence number in the name of a rotated file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum RotationTag {
    /// The components of a date, most significant first.
    Date(Vec<u64>),
    /// The year, the day and month in an unknown order, and any further components.
    YearLast(u64, [u64; 2], Vec<u64>),
    /// Sequence numbers, which may run in either direction. With `logrotate`, `app.log.1` is the
    /// newest file. With log4j, `app-1.log` is the oldest.
    Count(Vec<u64>),
}

/// The position of the rotation number or date in a file name.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct NamePosition {
    at: usize,
    is_suffix: bool,
}

impl NamePosition {
    /// Returns whether the number is a suffix, as in `app.log.1` but not `app.1.log`.
    pub(super) fn is_suffix(self) -> bool {
        self.is_suffix
    }
}

/// The time of a file's last modification: seconds and nanoseconds.
type Mtime = (i64, i64);

/// Parses the date or number that rotation has added to `name` to form `other`. It may be a suffix,
/// a prefix, or precede one of the dots.
pub(super) fn parse_rotation_tag(name: &str, other: &str) -> Option<(NamePosition, RotationTag)> {
    let dots = name.rmatch_indices('.').map(|(at, _)| at);
    let mut offsets = std::iter::once(name.len()).chain(dots).chain([0]);
    offsets.find_map(|at| {
        let (before, after) = name.split_at(at);
        let infix = other.strip_prefix(before)?.strip_suffix(after)?;
        let is_separated = if at == 0 {
            infix.ends_with(SEPARATORS)
        } else {
            infix.starts_with(SEPARATORS)
        };
        let numbers = parse_numbers(infix)?;
        // A short number needs a separator, because `app2.log` is a different log rather than a
        // rotation of `app.log`.
        let is_rotation = is_separated || numbers.iter().any(|number| number.digits >= 6);
        let is_suffix = at == name.len();
        is_rotation.then(|| (NamePosition { at, is_suffix }, classify(&numbers)))
    })
}

/// Ranks rotated files from oldest to newest; `None` if the order is ambiguous. `log` is the
/// modification time of the active file, and `is_suffix` is set if the numbers are suffixes.
pub(super) fn rank_by_age(
    files: &[(&RotationTag, Mtime)],
    log: Option<Mtime>,
    is_suffix: bool,
) -> Option<Vec<usize>> {
    let times: Vec<_> = files.iter().map(|(_, mtime)| *mtime).collect();
    let all = || times.iter().copied().chain(log);
    let (first, last) = (all().min()?, all().max()?);
    // Modification times within one second suggest that the files were copied, and are ignored.
    let mtimes_are_reliable = last.0 - first.0 > 1 || (last.0 - first.0 == 1 && last.1 >= first.1);
    let mtimes_are_reliable = mtimes_are_reliable && log.is_none_or(|log| log == last);
    let mut orders = candidate_orders(files);
    let matches_mtimes = |order: &Vec<usize>| {
        mtimes_are_reliable && order.is_sorted_by(|one, other| times[*one] <= times[*other])
    };
    let found = if orders.iter().all(|order| *order == orders[0]) {
        orders.pop()
    } else if let Some(index) = orders.iter().position(matches_mtimes) {
        Some(orders.swap_remove(index))
    } else if is_suffix && matches!(files[0].0, RotationTag::Count(_)) {
        Some(orders.swap_remove(0))
    } else {
        mtimes_are_reliable.then_some(Vec::new())
    };
    // `found` holds an empty list if the file names do not determine the order. In that case, sort
    // by modification time.
    let order = found?;
    let order = if order.is_empty() {
        sorted_indices(files, |index| times[index])
    } else {
        order
    };
    let mut ranks = vec![0; order.len()];
    for (rank, index) in order.into_iter().enumerate() {
        ranks[index] = rank;
    }
    Some(ranks)
}

/// Returns the orderings that the names could imply, with the most common convention first. An
/// empty ordering means that the files must be sorted by modification time.
fn candidate_orders(files: &[(&RotationTag, Mtime)]) -> Vec<Vec<usize>> {
    let (mut dates, mut counts, mut days_last, mut days_first) = (0, 0, true, true);
    for (age, _) in files {
        match age {
            RotationTag::Date(_) => dates += 1,
            RotationTag::Count(_) => counts += 1,
            RotationTag::YearLast(_, [one, other], _) => {
                dates += 1;
                days_last &= *one <= 12;
                days_first &= *other <= 12;
            }
        }
    }
    if counts == files.len() {
        let count = |index: usize| match files[index].0 {
            RotationTag::Count(numbers) => Some(numbers),
            _ => None,
        };
        return vec![
            sorted_indices(files, |index| Reverse(count(index))),
            sorted_indices(files, count),
        ];
    }
    if dates < files.len() {
        // The naming scheme has changed, so return an empty ordering, which makes the caller sort
        // by modification time.
        return vec![Vec::new()];
    }
    let by = |is_day_first: bool| {
        sorted_indices(files, |index| match files[index].0 {
            RotationTag::Date(numbers) | RotationTag::Count(numbers) => numbers.clone(),
            RotationTag::YearLast(year, [one, other], rest) => {
                let (month, day) = if is_day_first {
                    (*other, *one)
                } else {
                    (*one, *other)
                };
                [&[*year, month, day], &rest[..]].concat()
            }
        })
    };
    match (days_first, days_last) {
        (true, false) => vec![by(true)],
        (false, true) => vec![by(false)],
        _ => vec![by(true), by(false)],
    }
}

fn sorted_indices<K: Ord>(files: &[(&RotationTag, Mtime)], key: impl Fn(usize) -> K) -> Vec<usize> {
    let mut order: Vec<_> = (0..files.len()).collect();
    order.sort_by_key(|index| key(*index));
    order
}

/// A numeric component of a file name. Month names are converted to numbers.
#[derive(Clone, Copy, Debug)]
struct Number {
    value: u64,
    /// The number of digits; 0 for a month's name.
    digits: usize,
}

/// Parses the numbers in `text`. Returns `None` if the text does not look like a date or sequence
/// number.
fn parse_numbers(text: &str) -> Option<Vec<Number>> {
    let mut numbers = Vec::new();
    let kind = |byte: u8| (byte.is_ascii_digit(), byte.is_ascii_alphabetic());
    for part in text
        .as_bytes()
        .chunk_by(|one, other| kind(*one) == kind(*other))
    {
        let part = std::str::from_utf8(part).ok()?;
        match kind(part.as_bytes()[0]) {
            (true, _) => numbers.push(Number {
                value: part.parse().ok()?,
                digits: part.len(),
            }),
            (_, true) => {
                let part = part.to_ascii_lowercase();
                let month = MONTHS.iter().position(|month| month.starts_with(&part));
                match month.filter(|_| part.len() >= 3) {
                    Some(month) => numbers.push(Number {
                        value: month as u64 + 1,
                        digits: 0,
                    }),
                    None if ZONES.contains(&&part[..]) => {}
                    None => return None,
                }
            }
            _ if part.chars().all(|each| SEPARATORS.contains(&each)) => {}
            _ => return None,
        }
    }
    (!numbers.is_empty()).then_some(numbers)
}

fn classify(numbers: &[Number]) -> RotationTag {
    let values: Vec<_> = numbers.iter().map(|number| number.value).collect();
    let is_year = |number: Number| number.digits == 4 && (1970..3000).contains(&number.value);
    match *numbers {
        [first, ..] if first.digits == 8 => {
            let (one, other, year) = (
                first.value / 1_000_000,
                first.value / 10_000 % 100,
                first.value % 10_000,
            );
            let month = first.value / 100 % 100;
            if (1..=12).contains(&month) && first.value / 10_000 >= 1970 {
                RotationTag::Date(values)
            } else {
                RotationTag::YearLast(year, [one, other], values[1..].to_vec())
            }
        }
        [first, ..] if first.digits >= 6 => RotationTag::Date(values),
        [first, _, ..] if is_year(first) => RotationTag::Date(values),
        [one, other, year, ..] if is_year(year) || (other.digits == 0 && year.digits == 2) => {
            let (year, rest) = (year.value, values[3..].to_vec());
            match (one.digits, other.digits) {
                (_, 0) => RotationTag::Date([&[year, other.value, one.value], &rest[..]].concat()),
                (0, _) => RotationTag::Date([&[year, one.value, other.value], &rest[..]].concat()),
                _ => RotationTag::YearLast(year, [one.value, other.value], rest),
            }
        }
        [one, other, last, ..] if [one, other, last].iter().all(|part| part.digits == 2) => {
            RotationTag::Date(values)
        }
        _ => RotationTag::Count(values),
    }
}

const SEPARATORS: &[char] = &['.', '-', '_', ':', '@', '+', ' '];
const ZONES: [&str; 5] = ["t", "z", "w", "utc", "gmt"];
const MONTHS: [&str; 12] = [
    "january",
    "february",
    "march",
    "april",
    "may",
    "june",
    "july",
    "august",
    "september",
    "october",
    "november",
    "december",
];
