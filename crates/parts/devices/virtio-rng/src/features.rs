//! The feature bits from section 6 of virtio 1.3. The entropy device defines none of its own
//! (section 5.4.3).

virtqueue::feature_set! {
    /// A set of feature bits.
    #[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
    pub struct RngFeatures {}
}
