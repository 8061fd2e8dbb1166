//! Explains a failure that comes from a descriptor which the guest does not inherit.

use super::Session;
use crate::description::Description;
use crate::descriptors;
use crate::invocation::warn;

impl Session {
    pub(super) fn warn_if_descriptor_was_missed(&self, guest: &Description) {
        let named = &guest.streams.named_descriptors;
        let was_bad = self.console.has_printed("ad file descriptor");
        if guest.streams.mode.is_none() || named.is_empty() && !was_bad {
            return;
        }
        let mut missed = descriptors::inherited_extras();
        missed.retain(|number| was_bad || named.contains(number));
        let missed: Vec<_> = missed.iter().map(u32::to_string).collect();
        if !missed.is_empty() {
            warn(format_args!(
                "the guest inherits only descriptors 0 to 2, not {}: use a file or standard input, or move <(...) and such redirections into bash -c '...'",
                missed.join(", ")
            ));
        }
    }
}
