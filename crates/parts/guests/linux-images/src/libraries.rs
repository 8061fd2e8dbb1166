//! Finds the shared libraries of a dynamically linked program.

use std::fs::{self, File};
use std::io::{self, Write};
use std::os::fd::AsRawFd;
use std::process::Command;

use object::Endianness;
use object::elf::FileHeader64;
use object::read::elf::{FileHeader, ProgramHeader};
use rustix::fs::{MemfdFlags, memfd_create};

/// glibc's list of the libraries in the directories of `/etc/ld.so.conf`.
const LOADER_CACHE: &str = "/etc/ld.so.cache";

/// The host paths and contents of a program's loader and libraries; empty for a static program.
/// The loader's cache is included if the loader needs it to find these libraries.
pub(crate) fn read_loader_and_libraries(program: &[u8]) -> io::Result<Vec<(String, Vec<u8>)>> {
    let Some(loader) = loader(program) else {
        return Ok(Vec::new());
    };
    let mut file = File::from(memfd_create("program", MemfdFlags::CLOEXEC)?);
    file.write_all(program)?;
    // The glibc and musl loaders both support `--list`.
    let path = format!("/proc/{}/fd/{}", std::process::id(), file.as_raw_fd());
    let listed = Command::new(&loader).args(["--list", &path]).output()?;
    if !listed.status.success() {
        let stderr = String::from_utf8_lossy(&listed.stderr);
        let text = format!("{loader} finds no libraries: {}", stderr.trim());
        return Err(io::Error::other(text));
    }
    let mut paths = parse_library_paths(&String::from_utf8_lossy(&listed.stdout));
    let uncached = Command::new(&loader)
        .args(["--inhibit-cache", "--list", &path])
        .output()?;
    let needs_cache = parse_library_paths(&String::from_utf8_lossy(&uncached.stdout)) != paths;
    if needs_cache && fs::exists(LOADER_CACHE)? {
        paths.push(LOADER_CACHE.to_owned());
    }
    if !paths.contains(&loader) {
        paths.push(loader);
    }
    let read = |path: String| fs::read(&path).map(|bytes| (path, bytes));
    paths.into_iter().map(read).collect()
}

/// The program's ELF interpreter.
fn loader(program: &[u8]) -> Option<String> {
    let header = FileHeader64::<Endianness>::parse(program).ok()?;
    let endian = header.endian().ok()?;
    let mut segments = header.program_headers(endian, program).ok()?.iter();
    let path = segments.find_map(|segment| segment.interpreter(endian, program).ok().flatten())?;
    Some(String::from_utf8_lossy(path).into_owned())
}

/// Extracts the paths from the output of a loader's `--list`, whose lines are
/// `NAME => PATH (ADDRESS)` or `PATH (ADDRESS)`.
fn parse_library_paths(listed: &str) -> Vec<String> {
    let mut paths: Vec<String> = Vec::new();
    for line in listed.lines() {
        let place = line.split(" => ").last().unwrap_or_default().trim();
        let path = place.split(" (").next().unwrap_or_default();
        if path.starts_with('/') && !paths.iter().any(|known| known == path) {
            paths.push(path.to_owned());
        }
    }
    paths
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_glibc_and_musl_loader_output() {
        let glibc = "\tlinux-vdso.so.1 (0x00007ffc)\n\tlibc.so.6 => /lib/x/libc.so.6 (0x00007f)\n\
                     \t/lib64/ld-linux-x86-64.so.2 (0x00007f)\n";
        assert_eq!(
            parse_library_paths(glibc),
            ["/lib/x/libc.so.6", "/lib64/ld-linux-x86-64.so.2"]
        );
        let musl = "\t/lib/ld-musl-x86_64.so.1 (0x7f)\n\tlibc.musl-x86_64.so.1 => /lib/ld-musl-x86_64.so.1 (0x7f)\n";
        assert_eq!(parse_library_paths(musl), ["/lib/ld-musl-x86_64.so.1"]);
    }

    #[test]
    fn program_runs_with_a_library_that_only_the_cache_names() {
        test_support::require!(program "cc");
        let setup = r#"PATH=$PATH:/usr/sbin:/sbin &&
            echo 'int answer(void) { return 42; }' | cc -shared -x c - -o "$1/libanswer.so" &&
            echo 'int answer(void); int main(void) { return answer(); }' |
                cc -x c - -L "$1" -l answer -o "$1/program" &&
            ldconfig -X -i -C "$1/cache" "$1" && mount --bind "$1/cache" /etc/ld.so.cache &&
            export PROGRAM="$1/program""#;
        test_support::run_in_namespaces("-rm", setup, || {
            let program = std::env::var("PROGRAM").unwrap();
            let root = tempfile::tempdir().unwrap();
            let files = read_loader_and_libraries(&fs::read(&program).unwrap()).unwrap();
            let paths = files.into_iter().map(|(path, _)| path);
            let copied = Command::new("cp")
                .args(["-L", "--parents", &program])
                .args(paths)
                .arg(root.path())
                .status();
            assert!(copied.unwrap().success());
            let status = Command::new("chroot")
                .arg(root.path())
                .arg(program)
                .status();
            assert_eq!(status.unwrap().code(), Some(42));
        });
    }

    #[test]
    fn test_executable_lists_libc_as_dependency() {
        let program = fs::read("/proc/self/exe").unwrap();
        let found = read_loader_and_libraries(&program).unwrap();
        let has_libc = found.iter().any(|(path, _)| path.contains("libc"));
        assert!(has_libc || loader(&program).is_none());
        assert!(
            read_loader_and_libraries(b"#!/bin/sh\n")
                .unwrap()
                .is_empty()
        );
    }
}
