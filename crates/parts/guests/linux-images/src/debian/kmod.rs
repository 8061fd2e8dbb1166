//! Lays a kernel's modules out as `/lib/modules/RELEASE`, with the binary indexes that kmod's
//! `modprobe` and `modinfo` need. `depmod` would unpack every module a second time.

use std::collections::BTreeMap;
use std::os::unix::fs::symlink;
use std::path::Path;
use std::{fs, io};

use super::ModuleIndex;
use super::modules::{self, Modules};

const MAGIC: u32 = 0xb007_f457;
const VERSION: u32 = 0x0002_0001;
// The flags in a node's offset, which say what parts the node has.
const HAS_PREFIX: u32 = 1 << 31;
const HAS_VALUES: u32 = 1 << 30;
const HAS_CHILDREN: u32 = 1 << 29;

/// Writes [`ModuleIndex::installation`], in which each module is a symbolic link.
pub(super) fn install(index: &ModuleIndex, all: &Modules, kernel: &Path) -> io::Result<()> {
    let target = index.installation();
    if target.exists() {
        fs::remove_dir_all(&target)?;
    }
    fs::create_dir(&target)?;
    let lines = link_modules(index, all)?;
    let text: String = lines.values().flat_map(|line| [line, "\n"]).collect();
    fs::write(target.join("modules.dep"), text)?;
    let aliases = fs::read_to_string(index.directory.join("modules.alias"))?;
    fs::write(target.join("modules.alias"), &aliases)?;

    let dependencies = lines.iter().map(|(name, line)| (*name, &line[..]));
    let aliases = aliases.lines();
    let aliases = aliases.filter_map(|line| line.strip_prefix("alias ")?.rsplit_once(' '));
    let built_in = all.built_in.iter().map(|name| (&name[..], ""));
    for (name, entries) in [
        ("dep", dependencies.collect()),
        ("alias", aliases.collect()),
        ("builtin", built_in.collect()),
        ("builtin.alias", Vec::new()),
        ("symbols", Vec::new()),
    ] {
        fs::write(
            target.join(format!("modules.{name}.bin")),
            encode(&entries)?,
        )?;
    }
    for name in [
        "modules.builtin",
        "modules.builtin.modinfo",
        "modules.order",
    ] {
        if index.tree.join(name).exists() {
            symlink(index.tree.join(name), target.join(name))?;
        }
    }
    let in_boot = format!("config-{}", index.release);
    let roots = index.tree.ancestors();
    let config = [".config", "config"]
        .map(|name| index.tree.join(name))
        .into_iter()
        .chain([kernel.with_file_name(&in_boot)])
        .chain(roots.map(|root| root.join("boot").join(&in_boot)))
        .find_map(|path| fs::read(path).ok());
    config.map_or(Ok(()), |text| {
        fs::write(target.join(ModuleIndex::CONFIG), text)
    })
}

/// Creates the links, and returns each module's line of `modules.dep`.
fn link_modules<'a>(
    index: &ModuleIndex,
    all: &'a Modules,
) -> io::Result<BTreeMap<&'a str, String>> {
    let mut paths = BTreeMap::new();
    for (name, file) in &all.files {
        let Ok(mut source) = file.canonicalize() else {
            continue;
        };
        let file_name = Path::new(source.file_name().unwrap_or_default());
        let mut path = source
            .strip_prefix(&index.tree)
            .unwrap_or(file_name)
            .to_owned();
        let unpacked = index.directory.join(format!("{name}.ko"));
        if path.extension().is_some_and(|end| end != "ko") && unpacked.exists() {
            path.set_extension("");
            source = unpacked;
        }
        let link = index.installation().join(&path);
        link.parent().map_or(Ok(()), fs::create_dir_all)?;
        if !link.is_symlink() {
            symlink(source, link)?;
        }
        paths.insert(&name[..], path.display().to_string());
    }
    let mut lines = paths.clone();
    lines.values_mut().for_each(|line| line.push(':'));
    for line in fs::read_to_string(index.directory.join("modules.dep"))?.lines() {
        let mut names = line
            .split([':', ' '])
            .filter_map(|path| modules::name(path.as_ref()));
        if let Some(line) = names.next().and_then(|name| lines.get_mut(&name[..])) {
            let needed = names.filter_map(|name| paths.get(&name[..]));
            line.extend(needed.flat_map(|path| [" ", path]));
        }
    }
    Ok(lines)
}

/// Encodes keys and values as kmod's radix tree, whose numbers are big-endian.
fn encode(entries: &[(&str, &str)]) -> io::Result<Vec<u8>> {
    let mut entries: Vec<_> = entries
        .iter()
        .filter(|(key, _)| key.is_ascii())
        .map(|&(key, value)| (key.replace('-', "_").into_bytes(), value))
        .collect();
    entries.sort();
    let mut file = [MAGIC, VERSION, 0].map(u32::to_be_bytes).concat();
    let root = append_node(&mut file, &entries, 0)?;
    file[8..12].copy_from_slice(&root.to_be_bytes());
    Ok(file)
}

/// Appends the node for sorted `entries` that agree in their first `start` bytes, after its
/// children. Returns its offset and flags.
fn append_node(file: &mut Vec<u8>, entries: &[(Vec<u8>, &str)], start: usize) -> io::Result<u32> {
    let number = |value: usize| u32::try_from(value).map_err(io::Error::other);
    let [first, last] =
        [entries.first(), entries.last()].map(|entry| entry.map_or(&[][..], |entry| &entry.0));
    let end = first
        .iter()
        .zip(last)
        .take_while(|(one, other)| one == other)
        .count();
    let (values, longer) = entries.split_at(entries.partition_point(|entry| entry.0.len() == end));
    let mut children = BTreeMap::new();
    for group in longer.chunk_by(|one, other| one.0[end] == other.0[end]) {
        children.insert(group[0].0[end], append_node(file, group, end + 1)?);
    }
    let mut offset = number(file.len())? | HAS_PREFIX;
    file.extend(first[start..end].iter().chain(&[0]));
    if let Some((&low, &high)) = children.keys().next().zip(children.keys().next_back()) {
        offset |= HAS_CHILDREN;
        file.extend([low, high]);
        file.extend((low..=high).flat_map(|byte| children.get(&byte).unwrap_or(&0).to_be_bytes()));
    }
    if !values.is_empty() {
        offset |= HAS_VALUES;
        file.extend(number(values.len())?.to_be_bytes());
        for (priority, (_, value)) in (0_u32..).zip(values) {
            file.extend(priority.to_be_bytes());
            file.extend(value.bytes().chain([0]));
        }
    }
    Ok(offset)
}
