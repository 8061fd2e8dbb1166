//! Caches decompressed kernels. XZ decompression takes about half as long as a boot.

use std::fs::{self, File, FileTimes};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use guest_boot::kernel::{KernelImage, LoadError};

use crate::{cache, new_file};

/// Reads a kernel. If possible, a bzImage is decompressed on the host and cached, for faster boots.
///
/// # Errors
///
/// If the file is unreadable, or is a damaged compressed file.
pub fn read(path: &Path) -> Result<KernelImage, LoadError> {
    let cached = cache::directory().ok().and_then(|dir| {
        let dir = dir.join("unpacked");
        fs::create_dir_all(&dir).ok()?;
        Some(dir.join(cache_key(path)?))
    });
    read_with_cache(path, cached.as_deref())
}

fn read_with_cache(path: &Path, cached: Option<&Path>) -> Result<KernelImage, LoadError> {
    // Earlier versions did not sync the cached file, so a power cut may have left it empty or
    // zeroed.
    let is_intact = |bytes: &Vec<u8>| bytes.first().is_some_and(|&first| first != 0);
    let found = cached.and_then(|cached| fs::read(cached).ok());
    if let Some(bytes) = found.filter(is_intact) {
        let now = FileTimes::new().set_modified(SystemTime::now());
        let file = cached.and_then(|cached| File::options().append(true).open(cached).ok());
        // Best effort: mark the file as recently used.
        let _ = file.map(|file| file.set_times(now));
        return Ok(KernelImage {
            name: path.display().to_string(),
            bytes,
        });
    }
    let kernel = KernelImage::read(path)?.decompressed()?;
    let Some(unpacked) = kernel.unpacked()? else {
        return Ok(kernel);
    };
    // If caching fails, the next run decompresses the kernel again.
    let _ = cached.map(|cached| store(cached, &unpacked.bytes));
    Ok(unpacked)
}

fn store(path: &Path, bytes: &[u8]) -> std::io::Result<()> {
    new_file::write(path, bytes)?;
    cache::keep_newest(path.parent().unwrap_or_else(|| Path::new(".")), CACHED_MAX);
    Ok(())
}

/// A cache key that changes whenever the file does.
fn cache_key(path: &Path) -> Option<PathBuf> {
    let path = fs::canonicalize(path).ok()?;
    let file = path.metadata().ok()?;
    let (at, size) = ((file.dev(), file.ino()), file.len());
    let changed = (
        file.mtime(),
        file.mtime_nsec(),
        file.ctime(),
        file.ctime_nsec(),
    );
    let identity = format!("{path:?} {at:?} {size} {changed:?}");
    Some(cache::short_hash(identity.as_bytes()).into())
}

/// Maximum number of cached kernels, of about 50 MiB each.
const CACHED_MAX: usize = 8;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cache_detects_changed_and_damaged_kernels() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("vmlinux");
        fs::write(&path, "one").unwrap();
        let first = cache_key(&path).unwrap();
        assert_eq!(cache_key(&path).unwrap(), first);
        fs::write(&path, "other").unwrap();
        assert_ne!(cache_key(&path).unwrap(), first);
        // An uncompressed kernel is not cached.
        let cached = dir.path().join("kept");
        let kernel = read_with_cache(&path, Some(&cached)).unwrap();
        assert_eq!((&kernel.bytes[..], cached.exists()), (&b"other"[..], false));
        store(&cached, b"unpacked").unwrap();
        let kernel = read_with_cache(&path, Some(&cached)).unwrap();
        assert_eq!(kernel.bytes, b"unpacked");
        for lost in [&b""[..], &[0; 8]] {
            fs::write(&cached, lost).unwrap();
            let kernel = read_with_cache(&path, Some(&cached)).unwrap();
            assert_eq!(kernel.bytes, b"other");
        }
    }
}
