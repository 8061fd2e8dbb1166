//! Each fuzz target with seeded random inputs, and with one input for each bug that was found
//! and fixed: those are in `fuzz/regressions/<target>/`.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use fuzz_harness::Reached;
use native_programs::stubs::Stub;

type Target = fn(&[u8]);

/// `SOFTMETAL_FUZZ_SEED` selects other inputs.
fn seeded_rng() -> fastrand::Rng {
    let seed = std::env::var("SOFTMETAL_FUZZ_SEED");
    let seed = seed.map_or(1, |seed| seed.parse().expect("the seed must be a number"));
    fastrand::Rng::with_seed(seed)
}

/// Runs a fixed number of inputs, and requires that each goal is reached.
fn require_goals(target: fn(&[u8]) -> Reached, inputs: usize) {
    let mut rng = seeded_rng();
    let mut inputs_by_goal = BTreeMap::new();
    for _ in 0..inputs {
        let mut input = [0; 256];
        rng.fill(&mut input);
        for &(goal, count) in target(&input).counts() {
            *inputs_by_goal.entry(goal).or_insert(0) += usize::from(count > 0);
        }
    }
    eprintln!("inputs that reached each goal: {inputs_by_goal:?}");
    assert!(!inputs_by_goal.is_empty(), "the target has no goals");
    for (goal, count) in inputs_by_goal {
        assert!(count > 0, "no input reached the goal {goal:?}");
    }
}

/// Each target is listed with its number of inputs.
macro_rules! targets {
    ($($name:ident: $inputs:literal,)*) => {
        const TARGETS: &[(&str, Target)] = &[$((stringify!($name), |data| {
            fuzz_harness::$name(data);
        })),*];

        $(#[test]
        fn $name() {
            if stringify!($name) == "self_modifying" {
                test_support::require!("native-execution", Stub::new(&[]).map(drop));
            }
            require_goals(fuzz_harness::$name, $inputs);
        })*
    };
}

targets! {
    ac97: 64,
    address_space: 128,
    apic: 320,
    client_histories: 80,
    direct_paging: 64,
    disk_image: 256,
    e1000: 256,
    e1000_restore: 256,
    emulator: 96,
    histories: 96,
    interpreter: 160,
    kernel_loader: 512,
    kvm_requests: 64,
    kvm_state: 128,
    machine_state: 40,
    migration_frames: 128,
    native_unit: 128,
    nested_walk: 128,
    page_walk: 320,
    paging_tlb: 128,
    pc_devices: 128,
    pci_bars: 128,
    pci_config: 128,
    raft_node_files: 384,
    raft_node_packets: 48,
    raft_step: 256,
    raft_wal: 192,
    rdd_blocks: 192,
    rdd_scheduler: 80,
    replay_log: 128,
    saved_machine: 48,
    self_modifying: 48,
    shadow: 64,
    shfs_volume: 64,
    snapshot_coordinator: 64,
    snapshot_frames: 128,
    snapshot_process: 128,
    snapshot_restore: 128,
    snapshot_state: 128,
    sriov: 128,
    stream_restore: 40,
    svm: 256,
    two_stages: 384,
    vfio_user_messages: 128,
    virtio_9p: 128,
    virtio_balloon: 128,
    virtio_blk: 64,
    virtio_console: 64,
    virtio_fs: 256,
    virtio_gpu: 64,
    virtio_net: 128,
    virtio_scsi: 128,
    virtio_serial: 128,
    virtqueue_device: 256,
    virtqueue_driver: 256,
    vmx: 384,
    vtd: 256,
    vtd_restore: 256,
    x86_emulate: 128,
}

#[test]
fn each_target_is_here() {
    let targets = entries(&Path::new(env!("CARGO_MANIFEST_DIR")).join("../fuzz_targets"));
    let files = targets.iter().map(|path| path.file_stem().expect("a name"));
    assert!(files.eq(TARGETS.iter().map(|(name, _)| *name)));
}

/// `SOFTMETAL_FUZZ_CORPUS` selects another directory of inputs.
#[test]
fn fixed_bugs_stay_fixed() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("../regressions");
    let root = std::env::var_os("SOFTMETAL_FUZZ_CORPUS").map_or(root, PathBuf::from);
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
