//! A real directory that can crash, and clocks that can be set, for unmodified engines.

mod libc_hooks;

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};

use tempfile::TempDir;

/// How far a simulated monotonic clock starts behind the real one.
const MONOTONIC_LAG_SECONDS: i64 = 1 << 31;

/// All sandboxes, because an engine may sync on threads of its own.
static SANDBOXES: Mutex<Vec<Weak<Sandbox>>> = Mutex::new(Vec::new());

thread_local! {
    /// The sandbox whose job this thread is running.
    static CURRENT: RefCell<Option<Arc<Sandbox>>> = const { RefCell::new(None) };
}

/// Each directory, and each file with its current and its synced contents.
type Image = Vec<(PathBuf, Option<[Vec<u8>; 2]>)>;

/// The files and the clock of one node's engines.
#[derive(Debug)]
pub(crate) struct Sandbox {
    path: PathBuf,
    state: Mutex<State>,
    _directory: TempDir,
}

#[derive(Debug, Default)]
struct State {
    unix_seconds: i64,
    /// How far the monotonic clock jumps with each job, if it is simulated.
    seconds_per_job: Option<i64>,
    jobs: i64,
    /// The contents of each inode at its last sync. The open file keeps the number from being
    /// reused.
    synced: BTreeMap<u64, (File, Vec<u8>)>,
    /// The number of writes to files after which the process dies.
    writes_left: Option<u64>,
    /// The files at the moment of the crash.
    crashed: Option<io::Result<Image>>,
}

/// The hooks take these locks, and `parking_lot` would call the hook of the clock while it locks.
fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Sandbox {
    pub(crate) fn new(unix_seconds: i64) -> io::Result<Arc<Self>> {
        let directory = tempfile::tempdir()?;
        let sandbox = Arc::new(Self {
            path: directory.path().canonicalize()?,
            state: Mutex::new(State {
                unix_seconds,
                ..State::default()
            }),
            _directory: directory,
        });
        let mut all = lock(&SANDBOXES);
        all.retain(|it| it.strong_count() > 0);
        all.push(Arc::downgrade(&sandbox));
        Ok(sandbox)
    }

    pub(crate) fn path(&self) -> &Path {
        &self.path
    }

    /// Calls `run` with this sandbox's clock, and counts its writes.
    pub(crate) fn enter<T>(self: &Arc<Self>, run: impl FnOnce() -> T) -> T {
        lock(&self.state).jobs += 1;
        CURRENT.set(Some(self.clone()));
        let result = run();
        CURRENT.set(None);
        result
    }

    /// Makes the monotonic clock jump by `seconds` with each job.
    pub(crate) fn speed_up_monotonic_clock(&self, seconds: i64) {
        lock(&self.state).seconds_per_job = Some(seconds);
    }

    /// The seconds to add to the real monotonic clock. They are never positive, because the kernel
    /// would then let a wait with a deadline last that much longer.
    fn monotonic_offset(&self) -> i64 {
        let state = lock(&self.state);
        let offset = |seconds: i64| (seconds * state.jobs - MONOTONIC_LAG_SECONDS).min(0);
        state.seconds_per_job.map_or(0, offset)
    }

    /// Lets the process die before the write after the next `writes`. Its job still runs to the
    /// end, but [`recover`](Self::recover) undoes the rest.
    pub(crate) fn crash_after(&self, writes: Option<u64>) {
        lock(&self.state).writes_left = writes;
    }

    pub(crate) fn has_crashed(&self) -> bool {
        lock(&self.state).crashed.is_some()
    }

    /// Records the files as they are now, unless the process has died already. Do this before the
    /// engine is dropped, which would close it in an orderly way.
    pub(crate) fn crash(&self) {
        let state = &mut *lock(&self.state);
        state.writes_left = None;
        state.crashed.get_or_insert_with(|| {
            let mut image = Image::new();
            read_tree(&self.path, &state.synced, &mut image).map(|()| image)
        });
    }

    /// Puts the files back as they were at the crash. After a power failure, each has only its
    /// synced contents.
    pub(crate) fn recover(&self, has_lost_power: bool) -> io::Result<()> {
        let mut state = lock(&self.state);
        let image = state.crashed.take().expect("`crash` comes first")?;
        state.synced.clear();
        fs::remove_dir_all(&self.path)?;
        for (path, contents) in image {
            let Some([current, synced]) = contents else {
                fs::create_dir(path)?;
                continue;
            };
            fs::write(&path, if has_lost_power { &synced } else { &current })?;
            state.record_sync(&path, synced)?;
        }
        Ok(())
    }

    /// Handles a sync of the file behind the link `descriptor`. Returns `None` unless the file is
    /// in a sandbox.
    fn sync(descriptor: &Path) -> Option<io::Result<()>> {
        let path = fs::read_link(descriptor).ok()?;
        let all = Vec::from_iter(lock(&SANDBOXES).iter().filter_map(Weak::upgrade));
        let sandbox = all.iter().find(|it| path.starts_with(&it.path))?;
        Some(match descriptor.is_dir() {
            true => Ok(()),
            false => {
                fs::read(descriptor).and_then(|it| lock(&sandbox.state).record_sync(descriptor, it))
            }
        })
    }

    fn current() -> Option<Arc<Self>> {
        CURRENT.try_with(|it| it.try_borrow().ok()?.clone()).ok()?
    }

    fn count_write(&self, descriptor: impl FnOnce() -> PathBuf) {
        let mut state = lock(&self.state);
        if let Some(left) = state.writes_left
            && fs::read_link(descriptor()).is_ok_and(|path| path.starts_with(&self.path))
        {
            state.writes_left = left.checked_sub(1);
            drop(state);
            if left == 0 {
                self.crash();
            }
        }
    }
}

impl State {
    fn record_sync(&mut self, path: &Path, contents: Vec<u8>) -> io::Result<()> {
        let file = File::options()
            .read(true)
            .custom_flags(libc::O_PATH)
            .open(path)?;
        self.synced.insert(file.metadata()?.ino(), (file, contents));
        Ok(())
    }
}

fn read_tree(
    path: &Path,
    synced: &BTreeMap<u64, (File, Vec<u8>)>,
    image: &mut Image,
) -> io::Result<()> {
    let metadata = fs::metadata(path)?;
    if !metadata.is_dir() {
        let synced = synced.get(&metadata.ino()).map(|it| it.1.clone());
        image.push((
            path.to_owned(),
            Some([fs::read(path)?, synced.unwrap_or_default()]),
        ));
        return Ok(());
    }
    image.push((path.to_owned(), None));
    fs::read_dir(path)?.try_for_each(|entry| match read_tree(&entry?.path(), synced, image) {
        // A thread of the engine has just removed the file.
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        result => result,
    })
}
