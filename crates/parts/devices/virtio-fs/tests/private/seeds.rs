//! Seeded write-backs beside a program of the host, with a kill, a power cut or a late error.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, Write};
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::path::{Path, PathBuf};

use test_support::require;
use virtio_fs::WriteBackError;

use super::disk::{Disk, Kind, VOLUME};
use super::guest::Guest;
use super::model::{self, Files, Node, Overlay};

/// What the host's program writes.
const TOKEN: &[u8] = b"<host>";

struct Random(u64);

impl Random {
    fn below(&mut self, bound: usize) -> usize {
        usize::try_from(seeded_rng::splitmix64(&mut self.0) % bound as u64).unwrap()
    }

    fn pick<T: Clone>(&mut self, all: impl IntoIterator<Item = T>) -> Option<T> {
        let all = Vec::from_iter(all);
        all.get(self.below(all.len().max(1))).cloned()
    }

    /// A name in one of the directories, which may be in use.
    fn path(&mut self, files: &Files) -> PathBuf {
        let directories = files.iter().filter(|(_, node)| node.is_directory());
        let (directory, _) = self.pick(directories).unwrap();
        directory.join(["a", "b", "c", "d"][self.below(4)])
    }

    /// No two files have the same contents, but many have the same size.
    fn file(&mut self) -> Node {
        let mut contents = format!("[{:016x}]", seeded_rng::splitmix64(&mut self.0));
        contents += &".".repeat([0, 0, 1, 5000][self.below(4)]);
        Node::file(contents)
    }

    fn change(&mut self, overlay: &mut Overlay) {
        let path = self.path(&overlay.files);
        let movable = |old: &&PathBuf| old.parent().is_some() && *old != Path::new(VOLUME);
        let old = self.pick(overlay.files.keys().filter(movable)).cloned();
        match (self.below(9), old) {
            (0, Some(old)) => overlay.remove(old),
            (1 | 2, Some(old)) if !path.starts_with(&old) && !old.starts_with(&path) => {
                overlay.rename(old, path);
            }
            (3, Some(old)) => overlay.files.get_mut(&old).unwrap().permissions ^= 0o010,
            (4, Some(old)) if !overlay.files[&old].is_directory() => {
                overlay.files.get_mut(&old).unwrap().contents = self.file().contents;
            }
            (5 | 6, _) => overlay.create(path, Node::directory()),
            _ => overlay.create(path, self.file()),
        }
    }

    fn overlay(&mut self) -> Overlay {
        let directories = ["", VOLUME].map(|path| (path.into(), Node::directory()));
        let mut first = Overlay::new(directories.into());
        for _ in 0..25 {
            self.change(&mut first);
        }
        let mut overlay = Overlay::new(first.files);
        // Some write-backs have so many files that they flush the whole file system.
        for _ in 0..[1, 4, 10, 10, 150][self.below(5)] {
            self.change(&mut overlay);
        }
        overlay
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Action {
    Nothing,
    Append,
    Replace,
    Remove,
    /// Opens the file, and writes to it when the write-back has ended.
    WriteLater,
}

struct HostProgram {
    action: Action,
    path: PathBuf,
    open: Option<File>,
    has_acted: bool,
    has_stored_token: bool,
}

impl HostProgram {
    /// Fails if the path's directory does not exist at this moment, or if the disk is full.
    fn act(&mut self, share: &Path) -> io::Result<()> {
        let path = share.join(&self.path);
        let open = |path| File::options().append(true).create(true).open(path);
        self.has_acted = self.action != Action::Nothing;
        match self.action {
            Action::Nothing => return Ok(()),
            Action::Remove => return fs::remove_file(path),
            Action::WriteLater => self.open = Some(open(&path)?),
            Action::Append => store_token(&open(&path)?)?,
            Action::Replace => {
                let temporary = path.with_file_name("temporary");
                let stored = store_token(&open(&temporary)?);
                let renamed = stored.and_then(|()| fs::rename(&temporary, &path));
                let _ = fs::remove_file(temporary);
                renamed?;
            }
        }
        File::open(path.parent().unwrap())?.sync_all()?;
        self.has_stored_token = self.open.is_none();
        Ok(())
    }

    /// The paths whose files this program has reached, before or after the guest's renames.
    fn touched(&self, overlay: &Overlay) -> Vec<PathBuf> {
        if !self.has_acted {
            return Vec::new();
        }
        let mut paths = vec![self.path.clone(), self.path.with_file_name("temporary")];
        for path in paths.clone() {
            for (new, old) in &overlay.origins {
                paths.extend(path.strip_prefix(old).map(|below| new.join(below)));
                paths.extend(path.strip_prefix(new).map(|below| old.join(below)));
            }
        }
        paths
    }
}

fn store_token(mut file: &File) -> io::Result<()> {
    file.write_all(TOKEN)?;
    file.sync_all()
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Failure {
    None,
    Kill,
    PowerCut,
    LateError,
}

/// Returns whether the changes were applied.
fn check_seed(kind: Kind, seed: u64) -> (Failure, bool) {
    let mut random = Random(seed);
    let overlay = random.overlay();
    let failures = match kind {
        Kind::Plain | Kind::TwoVolumes => &[Failure::None, Failure::Kill][..],
        _ => &[
            Failure::None,
            Failure::Kill,
            Failure::PowerCut,
            Failure::LateError,
        ],
    };
    let failure = *random.pick(failures).unwrap();
    let actions = [
        Action::Nothing,
        Action::Append,
        Action::Replace,
        Action::Remove,
        Action::WriteLater,
    ];
    let side = [&overlay.lower, &overlay.files][random.below(2)];
    let mut program = HostProgram {
        action: random.pick(actions).unwrap(),
        path: random.path(side),
        open: None,
        has_acted: false,
        has_stored_token: false,
    };
    let steps = count_steps(&overlay);
    let action_step = random.below(steps);
    let failure_step = random.below(steps * 5 / 4);
    let context = format!(
        "{kind:?} {seed}: {failure:?}, {:?} {:?}",
        program.action, program.path
    );

    let disk = Disk::new(kind, &overlay.lower);
    let mut guest = Guest::start(&disk.share);
    let stream = overlay.stream(&mut guest, &disk.share);
    guest.send(&stream, 4096);
    let mut step = 0;
    let mut progress = || {
        if step == action_step {
            let _ = program.act(&disk.share);
        }
        step += 1;
        match failure {
            _ if step != failure_step + 1 => {}
            Failure::None => {}
            Failure::LateError => disk.fill(),
            Failure::Kill => resume_unwind(Box::new(())),
            Failure::PowerCut => {
                disk.cut_power(random.below(2) == 0);
                resume_unwind(Box::new(()));
            }
        }
    };
    let errors = catch_unwind(AssertUnwindSafe(|| {
        guest.server.apply_changes(&mut progress)
    }));
    let errors = errors.map_err(|panic| assert!(panic.is::<()>(), "{context}"));
    drop(guest);
    if errors.is_ok() && failure == Failure::PowerCut {
        disk.cut_power(random.below(2) == 0);
    }
    let needs_restart = matches!(failure, Failure::PowerCut | Failure::LateError);
    if needs_restart {
        program.open = None;
        disk.restart();
    }
    let warnings = Guest::start(&disk.share).server.warnings();
    if let Some(file) = program.open.take() {
        store_token(&file).unwrap();
        program.has_stored_token = true;
    }

    let context = format!("{context}: {errors:?} {warnings:?}");
    let found = model::read(&disk.share);
    let touched = program.touched(&overlay);
    let is_applied = differences(&found, &overlay.files, &touched).is_empty();
    let from_lower = differences(&found, &overlay.lower, &touched);
    assert!(
        is_applied || from_lower.is_empty(),
        "{context} {from_lower:?}"
    );
    let has = |wanted: &[u8]| {
        let mut all = found.values().filter_map(|node| node.contents.as_ref());
        all.any(|contents| contents.windows(wanted.len()).any(|part| part == wanted))
    };
    assert!(has(TOKEN) || !program.has_stored_token, "{context}");
    match &errors {
        Ok(errors) if errors.is_empty() => assert!(is_applied, "{context}"),
        Ok(errors) if failure != Failure::LateError => {
            assert!(program.has_acted && from_lower.is_empty(), "{context}");
            let is_left = |error| matches!(error, &WriteBackError::Left(_));
            assert!(errors.iter().any(is_left), "{context}");
        }
        _ => {}
    }
    if found.keys().any(|path| is_kept(path)) {
        let is_deleted = matches!(program.action, Action::Replace | Action::Remove);
        for (path, node) in overlay.files.iter().chain(&overlay.lower) {
            let is_exempt = is_deleted && touched.contains(path);
            let is_found = node.contents.as_deref().is_none_or(has);
            assert!(is_found || is_exempt, "{context}: {path:?} is lost");
        }
    }
    (failure, is_applied)
}

fn count_steps(overlay: &Overlay) -> usize {
    let disk = Disk::new(Kind::Plain, &overlay.lower);
    let mut guest = Guest::start(&disk.share);
    let stream = overlay.stream(&mut guest, &disk.share);
    guest.send(&stream, 4096);
    let mut steps = 1;
    let errors = guest.server.apply_changes(&mut || steps += 1);
    assert!(errors.is_empty(), "{errors:?}");
    assert_eq!(model::read(&disk.share), overlay.files);
    steps
}

fn is_kept(path: &Path) -> bool {
    path.to_str().unwrap().starts_with("guest-changes-")
}

/// The paths that differ, apart from those that the host's program has touched. A directory remains
/// if that program has put a file into it.
fn differences(found: &Files, expected: &Files, touched: &[PathBuf]) -> Vec<PathBuf> {
    let mut paths = Vec::from_iter(found.keys().chain(expected.keys()).cloned());
    paths.retain(|path| {
        let is_touched = touched.iter().any(|touched| path.starts_with(touched));
        let is_parent = touched.iter().any(|touched| touched.starts_with(path));
        let is_remaining = is_parent && !expected.get(path).is_some_and(Node::is_directory);
        found.get(path) != expected.get(path) && !is_touched && !is_remaining && !is_kept(path)
    });
    paths
}

fn check_seeds(kind: Kind, count: u64) {
    let mut outcomes = BTreeMap::<_, u32>::new();
    for seed in 0..count {
        let (failure, is_applied) = check_seed(kind, seed);
        *outcomes
            .entry((format!("{failure:?}"), is_applied))
            .or_default() += 1;
    }
    eprintln!("{kind:?}, by failure and whether the changes were applied: {outcomes:?}");
    for is_applied in [false, true] {
        assert!(outcomes.keys().any(|(_, applied)| *applied == is_applied));
    }
}

/// A mount namespace that another program creates would keep a failed disk mounted at its restart,
/// unless the disk is in a namespace of its own.
fn run_with_own_mounts(test: fn()) {
    require!("root", rustix::process::geteuid().is_root());
    require!(program "mke2fs");
    test_support::run_in_namespaces("-m", "true", test);
}

#[test]
fn write_back_is_all_or_nothing() {
    check_seeds(Kind::Plain, test_support::sized(60, 2000));
}

#[test]
#[ignore = "system test"]
fn write_back_is_all_or_nothing_on_ext4() {
    run_with_own_mounts(|| check_seeds(Kind::Ext4, test_support::sized(30, 1000)));
}

#[test]
#[ignore = "system test"]
fn write_back_is_all_or_nothing_on_overlayfs() {
    run_with_own_mounts(|| check_seeds(Kind::Overlay, test_support::sized(30, 1000)));
}

#[test]
#[ignore = "system test"]
fn write_back_is_all_or_nothing_across_volumes() {
    run_with_own_mounts(|| check_seeds(Kind::TwoVolumes, test_support::sized(30, 1000)));
}
