//! When a search ends.

use std::time::Duration;

use crate::config::{SearchArgs, SearchTime};

#[derive(Clone, Copy, Debug)]
pub(super) struct StopCondition {
    pub(super) limit: Duration,
    /// Whether the search stops early, once [`QUIET`] has passed since it last found a race.
    is_early: bool,
    races: Option<u32>,
}

impl StopCondition {
    pub(super) fn new(search: &SearchArgs) -> Self {
        let (limit, is_early) = match search.races {
            Some(SearchTime::Seconds(seconds)) => (Duration::from_secs(seconds), false),
            _ => (DEFAULT, !search.pairs),
        };
        Self {
            limit,
            is_early,
            races: search.max_races,
        }
    }

    /// Whether the search should stop, given how long it has `searched` and how many `races` it
    /// has found. `quiet` is the time since the last race.
    pub(super) fn is_reached(
        self,
        searched: Duration,
        races: u32,
        quiet: Option<Duration>,
    ) -> bool {
        searched >= self.limit
            || self.races.is_some_and(|enough| races >= enough)
            || self.is_early && quiet.is_some_and(|quiet| quiet > QUIET)
    }
}

const DEFAULT: Duration = Duration::from_secs(60);
/// How long to keep searching after the most recent race.
const QUIET: Duration = Duration::from_secs(5);

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::Config;
    use clap::Parser;

    #[test]
    fn explicit_search_time_disables_stopping_at_the_first_race() {
        for (line, searched, races, is_reached) in [
            ("races", 30, 1, true),
            ("races", 30, 0, false),
            ("races", 60, 0, true),
            ("races --pairs", 30, 1, false),
            ("races --time=60", 30, 1, false),
            ("races --time=5m", 300, 1, true),
            ("races --time=5m --max-races 2", 30, 1, false),
            ("races --time=5m --max-races 2", 30, 2, true),
        ] {
            let stop_condition = StopCondition::new(&Config::parse_from(line.split(' ')).search);
            let quiet = (races > 0).then_some(Duration::from_secs(6));
            let found = stop_condition.is_reached(Duration::from_secs(searched), races, quiet);
            assert_eq!(found, is_reached, "{line} after {searched} s");
        }
    }
}
