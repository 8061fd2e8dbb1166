//! Datasets in the file system of the host, or on a network file system.

mod commit;

use std::ffi::OsString;
use std::fs::{self, File, Metadata};
use std::io::{self, ErrorKind, Read, Seek, SeekFrom};
use std::path::{Path, PathBuf};
use std::time::UNIX_EPOCH;

use twox_hash::XxHash3_64;

use self::commit::LocalSave;
use crate::files::file_system::{
    AttemptFile, ByteStream, Entry, FileSystem, Part, Save, Version, changed_since_listing,
    with_path,
};
use crate::files::pattern::is_pattern;

/// The number of bytes compared at each end of a file to distinguish an append from a rewrite.
const SAMPLE_BYTES: u64 = 4096;

#[derive(Debug)]
pub(crate) struct LocalFiles;

impl FileSystem for LocalFiles {
    fn absolute(&self, path: &Path) -> io::Result<PathBuf> {
        // Reject URLs. Otherwise a save to s3://bucket would create a local directory `s3:`.
        if let Some((scheme, _)) = path.to_string_lossy().split_once("://")
            && scheme.len() > 1
            && scheme.chars().all(char::is_alphanumeric)
        {
            let message = "this is a URL, not a path: open it with Objects::at";
            return Err(io::Error::new(ErrorKind::InvalidInput, message));
        }
        std::path::absolute(path)
    }

    fn resolve(&self, path: &Path) -> io::Result<(PathBuf, Entry, String)> {
        // A path that exists is taken literally, even if it contains wildcards.
        let Err(error) = fs::metadata(path) else {
            return Ok((path.to_owned(), self.entry(path)?, String::new()));
        };
        let base = path.ancestors().find(|base| base.is_dir()).unwrap_or(path);
        let pattern = path.strip_prefix(base).ok().and_then(Path::to_str);
        let pattern = pattern.filter(|text| is_pattern(text)).ok_or(error)?;
        Ok((base.to_owned(), self.entry(base)?, pattern.to_owned()))
    }

    fn list(&self, directory: &Path) -> io::Result<Vec<(OsString, Option<Entry>)>> {
        fs::read_dir(directory)?
            .map(|entry| Ok((entry?.file_name(), None)))
            .collect()
    }

    fn entry(&self, path: &Path) -> io::Result<Entry> {
        match fs::metadata(path) {
            Ok(metadata) if metadata.is_dir() => path.canonicalize().map(Entry::Directory),
            Ok(metadata) if metadata.is_file() => {
                // Defer a permission error to the task that opens the file, because the pattern may
                // not select this file.
                let file = File::open(path);
                if file
                    .as_ref()
                    .is_err_and(|error| error.kind() == ErrorKind::PermissionDenied)
                {
                    return Ok(Entry::File(Version::default()));
                }
                version(&file?, &metadata).map(Entry::File)
            }
            Ok(_) => Ok(Entry::Special),
            Err(error) if path.is_symlink() && error.kind() != ErrorKind::PermissionDenied => {
                Ok(Entry::DanglingLink)
            }
            Err(error) => Err(error),
        }
    }

    fn open(&self, path: &Path, version: &Version, offset: u64) -> io::Result<ByteStream> {
        let mut file = File::open(path)?;
        file.seek(SeekFrom::Start(offset))?;
        let Some(length) = version.length else {
            return Ok(Box::new(file));
        };
        let file = CheckedFile {
            file,
            length,
            listed: version.clone(),
            verified: None,
        };
        Ok(Box::new(file.take(length.saturating_sub(offset))))
    }

    fn begin_save(&self, save: &Save) -> io::Result<()> {
        LocalSave::of(save).begin()
    }

    fn create_attempt(
        &self,
        save: &Save,
        attempt: &str,
        _: &str,
    ) -> io::Result<Box<dyn AttemptFile>> {
        // An attempt that outlives its job fails here, or writes to an unlinked file.
        Ok(Box::new(File::create_new(
            LocalSave::of(save).staging.join(attempt),
        )?))
    }

    fn commit_save(&self, save: &Save, parts: &mut Vec<Part>) -> io::Result<()> {
        LocalSave::of(save).commit(parts)
    }

    fn clean_up_save(&self, save: &Save, _: &[Part]) -> io::Result<()> {
        // On NFS, a cancelled attempt's open file prevents the removal. The staging directory is
        // outside the dataset, so no reader is misled.
        if let Err(error) = self.abort_save(save, &[]) {
            log::warn!("temporary files are left ({error}): remove them");
        }
        Ok(())
    }

    fn abort_save(&self, save: &Save, _: &[Part]) -> io::Result<()> {
        let staging = LocalSave::of(save).staging;
        match fs::remove_dir_all(&staging) {
            Err(error) if error.kind() != ErrorKind::NotFound => Err(with_path(&staging, &error)),
            _ => Ok(()),
        }
    }
}

impl AttemptFile for File {
    fn finish(self: Box<Self>) -> io::Result<String> {
        self.sync_all().map(|()| String::new())
    }
}

fn version(mut file: &File, metadata: &Metadata) -> io::Result<Version> {
    let length = metadata.len();
    let tag = digest_of_ends(file, length)?;
    let size_is_wrong = tag.is_none() || (length == 0 && file.read(&mut [0])? > 0);
    // Files such as those in /proc report a wrong size. If the size has changed in the meantime,
    // however, this is an ordinary file that is being written.
    if size_is_wrong && file.metadata()?.len() == length {
        return Ok(Version::default());
    }
    Ok(Version {
        length: Some(length),
        modified: mtime_nanos(metadata),
        tag,
    })
}

fn mtime_nanos(metadata: &Metadata) -> Option<u64> {
    let time = metadata.modified().ok()?.duration_since(UNIX_EPOCH).ok()?;
    time.as_nanos().try_into().ok()
}

/// Hashes the start and end of the file's first `length` bytes. Returns `None` if the file is
/// shorter than `length`.
fn digest_of_ends(mut file: &File, length: u64) -> io::Result<Option<String>> {
    let (count, mut sample) = (length.min(SAMPLE_BYTES), Vec::with_capacity(8192));
    for offset in [0, length - count] {
        file.seek(SeekFrom::Start(offset))?;
        if (file.take(count).read_to_end(&mut sample)? as u64) < count {
            return Ok(None);
        }
    }
    Ok(Some(format!("{:x}", XxHash3_64::oneshot(&sample))))
}

/// A file that may have grown since it was listed, as logs do, but must not change otherwise.
struct CheckedFile {
    file: File,
    length: u64,
    listed: Version,
    /// The file's length and modification time when its content was last verified.
    verified: Option<(u64, Option<u64>)>,
}

impl Read for CheckedFile {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let count = self.file.read(buffer)?;
        // Check after the read, so that a change during the read is detected too.
        let metadata = self.file.metadata()?;
        let state = (metadata.len(), mtime_nanos(&metadata));
        if self.verified != Some(state) {
            let position = self.file.stream_position()?;
            let same_or_longer =
                state == (self.length, self.listed.modified) || state.0 > self.length;
            if !same_or_longer || digest_of_ends(&self.file, self.length)? != self.listed.tag {
                return Err(changed_since_listing());
            }
            self.file.seek(SeekFrom::Start(position))?;
            self.verified = Some(state);
        }
        if count == 0 && !buffer.is_empty() {
            return Err(changed_since_listing());
        }
        Ok(count)
    }
}
