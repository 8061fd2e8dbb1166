//! Scheduled network faults and their text format.

use std::collections::BTreeSet;
use std::fmt;
use std::ops::Range;
use std::str::FromStr;

use crate::text::{Seconds, parse_duration, parse_percent, parse_time};

/// A temporary network fault.
///
/// The text form is an effect, the affected links, and start and duration in seconds:
/// `cut 0,3 @12+8`, `hold 1 @3.5+0.5`, `lose 20% 0>1 @10+5`, `delay 50ms 0,1>2 @0+60`. Ports may
/// also be written as `n0`.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct Fault {
    /// What happens to frames that are sent during the fault.
    pub effect: Effect,
    /// The affected links.
    pub links: Links,
    /// Start and end in nanoseconds.
    pub during: Range<u64>,
}

/// The effect of a fault on frames.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub enum Effect {
    /// Frames are lost.
    Cut,
    /// Frames are delayed until the fault ends.
    Hold,
    /// Additional loss, in frames per million.
    Lose(u32),
    /// Additional delay in nanoseconds.
    Delay(u64),
}

/// A set of links between ports. Each link has one direction.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub enum Links {
    /// All links between these ports and all other ports, in both directions: `0,3`. This
    /// partitions the network.
    Around(BTreeSet<usize>),
    /// The links from the first ports to the second ones: `0,1>2`.
    From(BTreeSet<usize>, BTreeSet<usize>),
}

/// The text is not a valid fault.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{text:?} is not a network fault: {expected}")]
pub struct InvalidFault {
    text: String,
    expected: &'static str,
}

impl Fault {
    /// Parses several faults, separated by `;` or line ends.
    ///
    /// # Errors
    ///
    /// Returns the error of the first invalid fault.
    pub fn parse_all(text: &str) -> Result<Vec<Self>, InvalidFault> {
        let faults = text.split([';', '\n']).map(str::trim);
        let faults = faults.filter(|fault| !fault.is_empty());
        faults.map(str::parse).collect()
    }

    pub(crate) fn applies_to(&self, now: u64, link: (usize, usize)) -> bool {
        self.during.contains(&now) && self.links.contains(link)
    }
}

impl Links {
    /// Returns whether the link from the first port to the second is in the set.
    #[must_use]
    pub fn contains(&self, (from, to): (usize, usize)) -> bool {
        match self {
            Self::Around(group) => group.contains(&from) != group.contains(&to),
            Self::From(sources, destinations) => {
                sources.contains(&from) && destinations.contains(&to)
            }
        }
    }

    /// The ports that the set mentions.
    pub fn ports(&self) -> impl Iterator<Item = usize> {
        let (first, second) = match self {
            Self::Around(group) => (group, None),
            Self::From(sources, destinations) => (sources, Some(destinations)),
        };
        first.iter().chain(second.into_iter().flatten()).copied()
    }
}

impl FromStr for Fault {
    type Err = InvalidFault;

    fn from_str(text: &str) -> Result<Self, InvalidFault> {
        let invalid = |expected| InvalidFault {
            text: text.trim().to_owned(),
            expected,
        };
        let (action, interval) = text
            .split_once('@')
            .ok_or_else(|| invalid("expected a start time, as in `cut 0 @12+8`"))?;
        let (start, duration) = interval
            .split_once('+')
            .ok_or_else(|| invalid("expected a duration, as in `@12+8`"))?;
        let time = |text: &str| {
            let time = parse_time(text.trim());
            time.ok_or_else(|| invalid("times are seconds, as in `@12.5+0.25`"))
        };
        let (start, duration) = (time(start)?, time(duration)?);
        let action = action.trim();
        let (effect, rest) = action
            .split_once(char::is_whitespace)
            .unwrap_or((action, ""));
        let (effect, links) = match effect.to_ascii_lowercase().as_str() {
            "cut" => (Effect::Cut, rest),
            "hold" => (Effect::Hold, rest),
            "lose" => {
                let (per_million, links) = first_word(rest);
                let per_million = parse_percent(per_million);
                let per_million = per_million
                    .ok_or_else(|| invalid("expected a percentage, as in `lose 20% 0 @12+8`"))?;
                (Effect::Lose(per_million), links)
            }
            "delay" => {
                let (delay, links) = first_word(rest);
                let delay = parse_duration(delay);
                let delay =
                    delay.ok_or_else(|| invalid("expected a delay, as in `delay 50ms 0 @12+8`"))?;
                (Effect::Delay(delay), links)
            }
            _ => return Err(invalid("expected cut, hold, lose or delay")),
        };
        let links = parse_links(links);
        let links = links.ok_or_else(|| invalid("ports are numbers, as in `0,3` or `n0,n1>n2`"))?;
        Ok(Self {
            effect,
            links,
            during: start..start.saturating_add(duration),
        })
    }
}

fn first_word(text: &str) -> (&str, &str) {
    let text = text.trim_start();
    text.split_once(char::is_whitespace).unwrap_or((text, ""))
}

fn parse_links(text: &str) -> Option<Links> {
    let ports = |text: &str| {
        let ports = text.split(',').map(|port| {
            let port = port.trim();
            port.strip_prefix(['n', 'N']).unwrap_or(port).parse()
        });
        ports.collect::<Result<BTreeSet<usize>, _>>().ok()
    };
    Some(match text.split_once('>') {
        Some((sources, destinations)) => Links::From(ports(sources)?, ports(destinations)?),
        None => Links::Around(ports(text)?),
    })
}

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.effect {
            Effect::Cut => f.write_str("cut")?,
            Effect::Hold => f.write_str("hold")?,
            Effect::Lose(per_million) => {
                let (whole, rest) = (per_million / 10_000, per_million % 10_000);
                write!(f, "lose {whole}.{rest:04}%")?;
            }
            Effect::Delay(delay) => write!(f, "delay {delay}ns")?,
        }
        let duration = self.during.end.saturating_sub(self.during.start);
        let (start, duration) = (Seconds(self.during.start), Seconds(duration));
        write!(f, " {} @{start}+{duration}", self.links)
    }
}

impl fmt::Display for Links {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let list = |ports: &BTreeSet<usize>| {
            let ports: Vec<_> = ports.iter().map(usize::to_string).collect();
            ports.join(",")
        };
        match self {
            Self::Around(group) => f.write_str(&list(group)),
            Self::From(sources, destinations) => {
                write!(f, "{}>{}", list(sources), list(destinations))
            }
        }
    }
}
