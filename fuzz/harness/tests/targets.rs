//! Each fuzz target with random inputs for a moment, and with one input for each bug that was found
//! and fixed: those are in `fuzz/regressions/<target>/`.

use std::fs;
use std::iter::successors;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

type Target = fn(&[u8]);

/// Runs inputs of growing length for a moment. `SOFTMETAL_FUZZ_SEED` selects other inputs.
fn run_random_inputs(target: Target) {
    let seed = std::env::var("SOFTMETAL_FUZZ_SEED");
    let seed = seed.map_or(1, |seed| seed.parse().expect("the seed must be a number"));
    let mut rng = fastrand::Rng::with_seed(seed);
    let start = Instant::now();
    let lengths = successors(Some(32_usize), |length| Some((length * 5 / 4).min(1 << 16)));
    for length in lengths.flat_map(|length| [length; 3]) {
        let mut input = vec![0; length];
        rng.fill(&mut input);
        target(&input);
        if start.elapsed() > Duration::from_millis(300) {
            break;
        }
    }
}

macro_rules! targets {
    ($($name:ident,)*) => {
        const TARGETS: &[(&str, Target)] = &[$((stringify!($name), fuzz_harness::$name)),*];

        $(#[test]
        fn $name() {
            run_random_inputs(fuzz_harness::$name);
        })*
    };
}

targets! {
    ac97,
    apic,
    client_histories,
    e1000,
    histories,
    interpreter,
    kv_frames,
    machine_state,
    migration_frames,
    native_unit,
    nested_walk,
    page_walk,
    pc_devices,
    pci_config,
    raft_step,
    raft_wal,
    rdd_blocks,
    replay_log,
    saved_machine,
    shadow,
    shfs_volume,
    snapshot_frames,
    snapshot_process,
    snapshot_restore,
    sriov,
    stream_restore,
    svm,
    two_stages,
    vfio_user_messages,
    vhost_user_messages,
    virtio_9p,
    virtio_balloon,
    virtio_blk,
    virtio_console,
    virtio_fs,
    virtio_gpu,
    virtio_net,
    virtio_scsi,
    virtio_serial,
    virtqueue_device,
    virtqueue_driver,
    vtd,
}

#[test]
fn each_target_is_here() {
    let targets = entries(&Path::new(env!("CARGO_MANIFEST_DIR")).join("../fuzz_targets"));
    let files = targets.iter().map(|path| path.file_stem().expect("a name"));
    assert!(files.eq(TARGETS.iter().map(|(name, _)| *name)));
}

#[test]
fn fixed_bugs_stay_fixed() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("../regressions");
    let mut replayed = 0;
    for folder in entries(&root) {
        let name = folder.file_name().expect("an entry has a name");
        let (_, target) = TARGETS
            .iter()
            .find(|(target, _)| name == *target)
            .unwrap_or_else(|| panic!("{} belongs to no target", folder.display()));
        for input in entries(&folder) {
            eprintln!("{}", input.display());
            target(&fs::read(&input).expect("a readable input"));
            replayed += 1;
        }
    }
    assert!(replayed > 0, "no inputs at {}", root.display());
}

fn entries(folder: &Path) -> Vec<PathBuf> {
    let mut paths: Vec<_> = fs::read_dir(folder)
        .unwrap_or_else(|error| panic!("{}: {error}", folder.display()))
        .map(|entry| entry.expect("a readable folder").path())
        .collect();
    paths.sort();
    paths
}
