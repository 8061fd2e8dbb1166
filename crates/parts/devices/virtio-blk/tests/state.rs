//! Saved states, and invalid ones that are rejected.

use virtio_blk::{BlkConfig, BlkFeatures, BlkState, InvalidState, VirtioBlk};

fn negotiated_device() -> VirtioBlk {
    let mut blk = VirtioBlk::new(BlkConfig::new(8));
    let features = BlkFeatures::VERSION_1.with(BlkFeatures::FLUSH);
    assert!(blk.negotiate(features.with(BlkFeatures::CONFIG_WCE)));
    blk.write_config(32, &[0]);
    blk
}

#[test]
fn restored_device_resumes() {
    let blk = negotiated_device();
    let text = serde_json::to_string(&blk.state()).unwrap();
    let state: BlkState = serde_json::from_str(&text).unwrap();
    let mut other = VirtioBlk::new(BlkConfig::new(8));
    other.restore(&state).unwrap();
    assert_eq!(other.state(), state);
    assert_eq!(other.features(), blk.features());
    other
        .restore(&VirtioBlk::new(BlkConfig::new(8)).state())
        .unwrap();
}

#[test]
fn forged_state_is_refused_and_changes_nothing() {
    let good = negotiated_device().state();
    let mut blk = VirtioBlk::new(BlkConfig::new(8));
    let untouched = blk.state();
    let mut refused = |change: fn(&mut BlkState)| {
        let mut state = good;
        change(&mut state);
        blk.restore(&state).unwrap_err()
    };
    let features = refused(|state| state.features = BlkFeatures(1));
    assert_eq!(features, InvalidState::Features { features: 1 });
    let sectors = refused(|state| state.sectors = 9);
    assert_eq!(
        sectors.to_string(),
        "the saved disk has 9 sectors, this one has 8"
    );
    assert_eq!(blk.state(), untouched);
}
