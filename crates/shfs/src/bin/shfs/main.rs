//! Creates volumes, and extracts files from them.
#![forbid(unsafe_code)]

mod image;
#[macro_use]
mod stdout;

use std::error::Error;
use std::fs;
use std::hash::{BuildHasher, Hasher, RandomState};
use std::io::{self, Read};
use std::path::{Component, Path, PathBuf};
use std::process::ExitCode;

use bytesize::{ParseOptions, UnitSystem};
use image::{Image, NewImage};
use shfs::{BLOCK, Key, NAME_MAX, Store, Volume};

const HELP: &str = "\
Makes shfs volumes, and takes files out of them.

usage:
  shfs make IMAGE FOLDER [FREE]   a new volume with all files of a folder, and FREE bytes of room (64M, 2G)
  shfs list IMAGE                 lengths, digests and names
  shfs check IMAGE                reads everything, and compares it with its digest
  shfs extract IMAGE FOLDER       all files into a new folder
  shfs get IMAGE NAME             a file to standard output
  shfs put IMAGE NAME             a file from standard input
  shfs remove IMAGE NAME

Names are paths below the folder, such as css/site.css. IMAGE is a file or a block device. `make` takes the place of an
old file when the new one is whole. An image that a machine uses is not changed.
";

type Result<T> = std::result::Result<T, Box<dyn Error>>;

fn main() -> ExitCode {
    let arguments: Vec<_> = std::env::args().skip(1).collect();
    let arguments: Vec<_> = arguments.iter().map(String::as_str).collect();
    let done = match &arguments[..] {
        ["--help" | "-h" | "help"] => {
            stdout::write(HELP.as_bytes());
            Ok(())
        }
        ["make", image, folder] => make_volume(Path::new(image), Path::new(folder), 0),
        ["make", image, folder, free] => {
            let binary = ParseOptions::default().short_units(UnitSystem::Iec);
            match binary.parse(free) {
                Ok(free) => make_volume(Path::new(image), Path::new(folder), free.0),
                Err(_) => Err(format!(
                    "{free:?} is not a number of bytes, such as 500000, 64M or 2G"
                )
                .into()),
            }
        }
        ["list", image] => list(image),
        ["check", image] => check_volume(image),
        ["extract", image, folder] => extract(image, Path::new(folder)),
        ["get", image, name] => get(image, name),
        ["put", image, name] => put_from_stdin(image, name),
        ["remove", image, name] => remove(image, name),
        _ => {
            eprint!("{HELP}");
            return ExitCode::from(2);
        }
    };
    match done {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("shfs: {error}");
            ExitCode::FAILURE
        }
    }
}

fn make_volume(image: &Path, folder: &Path, free: u64) -> Result<()> {
    let files = files(folder, image)?;
    let mut blocks = free.div_ceil(BLOCK as u64);
    for (path, _) in &files {
        blocks += fs::metadata(path)?.len().div_ceil(BLOCK as u64);
    }
    let seed = random_seed();
    let buckets = choose_bucket_count(&files, blocks, seed)?;
    let all = 1 + buckets + blocks.max(1);
    let length = all
        .checked_mul(BLOCK as u64)
        .ok_or("the volume is too large")?;
    let (new, device) = NewImage::create(image, length)?;
    let mut store = Store::make(device.without_flushes(), buckets, seed)?;
    for (path, name) in &files {
        let contents = fs::read(path).map_err(|error| format!("{}: {error}", path.display()))?;
        store
            .put(name, &contents)
            .map_err(|error| format!("{name}: {error}"))?;
    }
    new.finish(&store.into_device())?;
    println!("{} files, {} KiB", files.len(), length / 1024);
    Ok(())
}

/// Returns a number of buckets that leaves every bucket of the hash table at most half full, so
/// that files can be added later.
fn choose_bucket_count(files: &[(PathBuf, String)], blocks: u64, seed: [u8; 16]) -> Result<u64> {
    let mut buckets = (files.len() as u64 / 4).max(1);
    loop {
        let volume = Volume::new(buckets + blocks + 2, buckets, seed)?;
        let mut counts = std::collections::HashMap::new();
        for (_, name) in files {
            *counts.entry(volume.bucket(Key::Name(name))).or_insert(0) += 1;
        }
        if counts.values().all(|&count| count <= 8) {
            return Ok(buckets);
        }
        buckets *= 2;
    }
}

/// Returns the files below a directory with their names, in a fixed order, except the volume's own
/// image.
fn files(folder: &Path, image: &Path) -> Result<Vec<(PathBuf, String)>> {
    let image = image.canonicalize().ok();
    let mut found = Vec::new();
    let mut folders = vec![folder.to_path_buf()];
    while let Some(inner) = folders.pop() {
        let entries =
            fs::read_dir(&inner).map_err(|error| format!("{}: {error}", inner.display()))?;
        for entry in entries {
            let path = entry?.path();
            let kind = match fs::metadata(&path) {
                Ok(kind) => kind,
                Err(error)
                    if path.is_symlink() && error.kind() != io::ErrorKind::PermissionDenied =>
                {
                    eprintln!("skipped: {}, a dangling symbolic link", path.display());
                    continue;
                }
                Err(error) => return Err(format!("{}: {error}", path.display()).into()),
            };
            if kind.is_dir() && !path.is_symlink() {
                folders.push(path);
            } else if image.is_some() && path.canonicalize().ok() == image {
                eprintln!("skipped: {}, the volume itself", path.display());
            } else if kind.is_file() {
                let name = path.strip_prefix(folder)?.to_str();
                let name = name
                    .filter(|name| name.len() <= NAME_MAX)
                    .map(str::to_owned);
                let name = name.ok_or_else(|| {
                    let path = path.display();
                    format!("{path}: a name is UTF-8 of at most {NAME_MAX} bytes")
                })?;
                found.push((path, name));
            } else {
                eprintln!("skipped: {}, which is not a file", path.display());
            }
        }
    }
    found.sort();
    Ok(found)
}

/// Returns all files with their names, or their digests if they have none.
fn list_files_with_names(store: &mut Store<Image>) -> Result<Vec<(String, shfs::File)>> {
    let mut files = Vec::new();
    store.list(|listed| {
        let name = match listed.key {
            Key::Name(name) => name.to_owned(),
            Key::Digest(digest) => hexadecimal(digest),
        };
        files.push((name, listed.file));
        Ok(())
    })?;
    files.sort_by(|(a, _), (b, _)| a.cmp(b));
    Ok(files)
}

fn list(image: &str) -> Result<()> {
    for (name, file) in list_files_with_names(&mut Image::open_store(image, false)?)? {
        let digest = hexadecimal(&file.digest);
        println!("{:>12}  {digest}  {name}", file.length);
    }
    Ok(())
}

fn check_volume(image: &str) -> Result<()> {
    let mut store = Image::open_store(image, false)?;
    let files = list_files_with_names(&mut store)?;
    let mut wrong = 0;
    for (name, file) in &files {
        if let Err(error) = store.read(file) {
            eprintln!("{name}: {error}");
            wrong += 1;
        }
    }
    if wrong > 0 {
        return Err(format!("{wrong} of {} files are damaged", files.len()).into());
    }
    println!("{} files, all as they were written", files.len());
    Ok(())
}

fn extract(image: &str, folder: &Path) -> Result<()> {
    let mut store = Image::open_store(image, false)?;
    let files = list_files_with_names(&mut store)?;
    fs::create_dir(folder).map_err(|error| format!("{}: {error}", folder.display()))?;
    for (name, file) in &files {
        // Validate the name, because the volume may come from an untrusted source.
        let path = Path::new(name);
        let below = |part| matches!(part, Component::Normal(_));
        if !path.components().all(below) || name.contains('\0') {
            return Err(format!("{name:?} would not be below {}", folder.display()).into());
        }
        let path = folder.join(path);
        if let Some(parent) = path.parent() {
            fs::create_dir_all(parent).map_err(|error| format!("{name}: {error}"))?;
        }
        let contents = store
            .read(file)
            .map_err(|error| format!("{name}: {error}"))?;
        fs::write(&path, contents).map_err(|error| format!("{name}: {error}"))?;
    }
    println!("{} files", files.len());
    Ok(())
}

fn get(image: &str, name: &str) -> Result<()> {
    let mut store = Image::open_store(image, false)?;
    let file = store.find(Key::Name(name))?;
    let file =
        file.ok_or_else(|| format!("{image} has no file {name:?}; `shfs list` shows them"))?;
    stdout::write(&store.read(&file)?);
    Ok(())
}

fn put_from_stdin(image: &str, name: &str) -> Result<()> {
    let mut contents = Vec::new();
    io::stdin().lock().read_to_end(&mut contents)?;
    Image::open_store(image, true)?.put(name, &contents)?;
    Ok(())
}

fn remove(image: &str, name: &str) -> Result<()> {
    if Image::open_store(image, true)?.remove(Key::Name(name))? {
        Ok(())
    } else {
        Err(format!("{image} has no file {name:?}; `shfs list` shows them").into())
    }
}

/// Returns a random seed, derived from the standard library's randomly keyed hasher.
fn random_seed() -> [u8; 16] {
    let mut seed = [0; 16];
    for half in seed.as_chunks_mut::<8>().0 {
        *half = RandomState::new().build_hasher().finish().to_le_bytes();
    }
    seed
}

fn hexadecimal(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}
