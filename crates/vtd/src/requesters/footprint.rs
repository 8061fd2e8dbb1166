//! A summary of the translations that a device has obtained, which decides what an invalidation
//! means for the device.

use std::ops::Range;

use super::in_flight::{EVERYTHING, overlap};
use crate::context::{Context, TranslationType};
use crate::event::Scope;
use crate::ids::DomainId;

/// Maximum number of large pages that are remembered individually.
const LARGE_PAGES_MAX: usize = 256;

/// Describes the translations since the last global invalidation.
#[derive(Debug, Default)]
pub(super) struct Footprint {
    domains: Domains,
    /// Invalidating a part of one of these pages invalidates all of it.
    large_pages: Vec<Range<u64>>,
    /// Whether an invalidation's addresses do not tell which IOVAs it affects. This is so with
    /// nested translation, and with too many large pages.
    is_inexact: bool,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Domains {
    #[default]
    None,
    One(DomainId),
    Several,
}

impl Footprint {
    /// Notes that `context` has translated `iova` with a page of `1 << page_bits` bytes.
    pub(super) fn add(&mut self, context: &Context, iova: u64, page_bits: u8) {
        self.domains = match self.domains {
            Domains::None => Domains::One(context.domain),
            Domains::One(old) if old == context.domain => Domains::One(old),
            _ => Domains::Several,
        };
        self.is_inexact |= matches!(context.translation, TranslationType::Nested(..));
        if page_bits > 12 && !self.is_inexact {
            let start = iova >> page_bits << page_bits;
            let page = start..start.saturating_add(1 << page_bits);
            if !self.large_pages.contains(&page) {
                self.large_pages.push(page);
                self.is_inexact = self.large_pages.len() > LARGE_PAGES_MAX;
            }
        }
    }

    /// Returns the IOVAs that an invalidation of `range` in `scope` affects, if any.
    pub(super) fn invalidate(&mut self, scope: Scope, range: &Range<u64>) -> Option<Range<u64>> {
        match (self.domains, scope) {
            (_, Scope::All) => {
                *self = Self::default();
                return Some(EVERYTHING);
            }
            (Domains::None, _) => return None,
            (Domains::One(domain), _) if !scope.covers(domain) => return None,
            _ if self.is_inexact => return Some(EVERYTHING),
            _ => {}
        }
        let mut affected = range.clone();
        self.large_pages.retain(|page| {
            let is_hit = overlap(page, range);
            if is_hit {
                affected = affected.start.min(page.start)..affected.end.max(page.end);
            }
            !is_hit
        });
        Some(affected)
    }
}
