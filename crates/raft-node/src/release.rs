//! Decides which commands all members of a group can apply during a rolling upgrade. This module
//! does no I/O.
//!
//! Each server announces its release to its peers. The leader records the highest release that all
//! members support in the log, and accepts only the commands that the recorded release covers.

use raft_log::NodeId;
use serde::de::{DeserializeSeed, EnumAccess, Error, IntoDeserializer, Visitor, value};
use serde::{Deserialize, Deserializer, Serialize, forward_to_deserialize_any};

/// What a build of the application supports, or what a command requires.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Release {
    /// The version of the replicated behaviour.
    pub(crate) version: u32,
    /// The number of variants of the command type, or 0 if it is not an enum.
    pub(crate) variants: u16,
}

/// Whether a command may be proposed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Support {
    /// All members can apply it.
    Agreed,
    /// No member is known to lack support, but the log does not record the release yet.
    Pending,
    /// The given member must be upgraded before the command can be proposed.
    LackingAt(NodeId),
}

impl Release {
    /// Whether `self` supports everything that `other` supports.
    pub(crate) fn covers(self, other: Self) -> bool {
        self.intersection(other) == other
    }

    /// Returns the highest release that both `self` and `other` cover.
    pub(crate) fn intersection(self, other: Self) -> Self {
        Self {
            version: self.version.min(other.version),
            variants: self.variants.min(other.variants),
        }
    }

    /// Returns the lowest release that covers both `self` and `other`.
    pub(crate) fn union(self, other: Self) -> Self {
        Self {
            version: self.version.max(other.version),
            variants: self.variants.max(other.variants),
        }
    }

    /// Checks whether all members support the release `self` that a command requires, using the
    /// release recorded in the log and the releases that members have announced.
    pub(crate) fn support(
        self,
        agreed: Option<Self>,
        mut members: impl Iterator<Item = (NodeId, Self)>,
    ) -> Support {
        if agreed.is_some_and(|agreed| agreed.covers(self)) {
            return Support::Agreed;
        }
        match members.find(|(_, release)| !release.covers(self)) {
            Some((node, _)) => Support::LackingAt(node),
            None if agreed.is_none() && self.version == 0 => Support::Agreed,
            None => Support::Pending,
        }
    }

    /// Returns the release that a leader running `self` should record in the log. Returns `None` if
    /// some member supports no more than `agreed`, or if a follower's release is unknown, which is
    /// indicated by a `None` in `followers`.
    pub(crate) fn next_record(
        self,
        agreed: Option<Self>,
        mut followers: impl Iterator<Item = Option<Self>>,
    ) -> Option<Self> {
        let is_new = |release: &Self| agreed.is_none_or(|agreed| !agreed.covers(*release));
        let own = Some(self).filter(is_new)?;
        followers
            .try_fold(own, |common, release| Some(common.intersection(release?)))
            .filter(is_new)
    }
}

/// The number of variants of `T`, or 0 if it is not an enum.
pub(crate) fn count_variants<'de, T: Deserialize<'de>>() -> u16 {
    // Probe each variant index, because serde's list of variant names also includes aliases.
    let is_missing = |index: &u16| {
        let mut exists = false;
        let _no_value = T::deserialize(VariantProbe {
            index: *index,
            exists: &mut exists,
        });
        !exists
    };
    (0..u16::MAX).find(is_missing).unwrap_or(u16::MAX)
}

struct VariantProbe<'a> {
    index: u16,
    exists: &'a mut bool,
}

impl<'de> EnumAccess<'de> for VariantProbe<'_> {
    type Error = value::Error;
    type Variant = <value::U32Deserializer<value::Error> as EnumAccess<'de>>::Variant;

    fn variant_seed<V: DeserializeSeed<'de>>(
        self,
        seed: V,
    ) -> Result<(V::Value, Self::Variant), value::Error> {
        let variant = u32::from(self.index).into_deserializer().variant_seed(seed);
        *self.exists = variant.is_ok();
        variant
    }
}

impl<'de> Deserializer<'de> for VariantProbe<'_> {
    type Error = value::Error;

    fn deserialize_any<V: Visitor<'de>>(self, _: V) -> Result<V::Value, value::Error> {
        Err(Error::custom("no input"))
    }

    fn deserialize_enum<V: Visitor<'de>>(
        self,
        _: &str,
        variants: &[&str],
        visitor: V,
    ) -> Result<V::Value, value::Error> {
        // Reject indexes beyond the list of names, because an enum with `#[serde(other)]` accepts
        // every index.
        match usize::from(self.index) < variants.len() {
            true => visitor.visit_enum(self),
            false => self.deserialize_any(visitor),
        }
    }

    fn is_human_readable(&self) -> bool {
        false
    }

    forward_to_deserialize_any! {
        bool i8 i16 i32 i64 u8 u16 u32 u64 f32 f64 char str string bytes byte_buf option unit
        unit_struct newtype_struct seq tuple tuple_struct map struct identifier ignored_any
    }
}

#[test]
fn aliases_are_not_counted_as_variants() {
    #[derive(Deserialize)]
    enum Command {
        #[serde(alias = "Set", alias = "Store")]
        Put(()),
        Clear,
    }
    assert_eq!(
        (count_variants::<Command>(), count_variants::<String>()),
        (2, 0)
    );
}
