//! Reports how the modules of Debian's kernel depend on each other and on the rest of the kernel.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::Path;

use anyhow::{Context, Result, ensure};
use comfy_table::{Table, presets};
use linux_guests::{Flavour, debian};
use machine::kernel::KernelImage;
use object::{Object, ObjectSection, ObjectSymbol};

struct Module {
    /// The module's top-level directory in the kernel's source, such as `net`.
    part: String,
    needs: Vec<String>,
    imports: Vec<String>,
    exports: Vec<String>,
}

/// A table of dependencies by subsystem, and the dependencies of one NIC driver.
///
/// # Errors
///
/// Without Debian's kernel, and when a module cannot be read.
pub fn report() -> Result<String> {
    let files = debian::obtain(Flavour::Cloud, None)?;
    let package = files
        .kernel
        .ancestors()
        .nth(2)
        .context("the kernel's folder")?;
    let mut modules = BTreeMap::new();
    read_directory(package, &mut modules)?;
    ensure!(!modules.is_empty(), "no modules in {}", package.display());
    let exported: BTreeSet<_> = modules
        .values()
        .flat_map(|module| &module.exports)
        .collect();
    let of_core = |some: &[&Module]| {
        let imports = some.iter().flat_map(|module| &module.imports);
        imports
            .filter(|name| !exported.contains(name))
            .collect::<BTreeSet<_>>()
            .len()
    };
    let mut table = Table::new();
    table.load_style(presets::ASCII_MARKDOWN);
    table.set_header([
        "part",
        "modules",
        "need others",
        "in the parts",
        "symbols of the core",
    ]);
    let parts: BTreeSet<_> = modules.values().map(|module| &module.part).collect();
    for part in parts {
        let own: Vec<_> = modules
            .values()
            .filter(|module| module.part == *part)
            .collect();
        let needed = own.iter().flat_map(|module| &module.needs);
        let needed: BTreeSet<_> = needed
            .filter_map(|name| Some(&*modules.get(name)?.part))
            .collect();
        table.add_row([
            part.clone(),
            own.len().to_string(),
            own.iter()
                .filter(|module| !module.needs.is_empty())
                .count()
                .to_string(),
            needed.into_iter().collect::<Vec<_>>().join(", "),
            of_core(&own).to_string(),
        ]);
    }
    let driver = files.modules(&["virtio_net"])?;
    let names: Vec<_> = driver.iter().filter_map(|file| module_name(file)).collect();
    let driver: Vec<_> = names.iter().filter_map(|name| modules.get(name)).collect();
    Ok(format!(
        "Linux's modules depend on each other, and all on a core of {} packed bytes that cannot be split \
         (Unikraft's figure 1):\n{table}\nOne network driver takes {}, which use {} symbols of the \
         core.\n",
        fs::metadata(&files.kernel)?.len(),
        names.join(", "),
        of_core(&driver)
    ))
}

/// The name of the module in a file, as other modules spell it.
fn module_name(file: &Path) -> Option<String> {
    let (name, _) = file.file_name()?.to_str()?.split_once(".ko")?;
    Some(name.replace('-', "_"))
}

fn read_directory(directory: &Path, modules: &mut BTreeMap<String, Module>) -> Result<()> {
    for entry in fs::read_dir(directory).with_context(|| directory.display().to_string())? {
        let entry = entry?;
        let path = entry.path();
        if entry.file_type()?.is_dir() {
            read_directory(&path, modules)?;
        } else if let Some(name) = module_name(&path) {
            if !path.exists() {
                eprintln!("left out: {} (a dangling symbolic link)", path.display());
                continue;
            }
            modules.insert(
                name,
                read_module(&path).with_context(|| path.display().to_string())?,
            );
        }
    }
    Ok(())
}

fn read_module(path: &Path) -> Result<Module> {
    let bytes = KernelImage::read(path)?.decompressed()?.bytes;
    let file = object::File::parse(&*bytes)?;
    let information = file.section_by_name(".modinfo").context("no .modinfo")?;
    let information = String::from_utf8_lossy(information.data()?);
    let needs = information
        .split('\0')
        .find_map(|field| field.strip_prefix("depends="));
    let needs = needs.unwrap_or_default().split_terminator(',');
    let (mut imports, mut exports) = (Vec::new(), Vec::new());
    for symbol in file.symbols().filter(ObjectSymbol::is_global) {
        let list = if symbol.is_undefined() {
            &mut imports
        } else {
            &mut exports
        };
        list.push(symbol.name()?.to_owned());
    }
    // The path ends with `modules/RELEASE/kernel/PART/...`.
    let path = path.to_string_lossy();
    let (_, below) = path
        .rsplit_once("/modules/")
        .context("not in a folder `modules`")?;
    Ok(Module {
        part: below.split('/').nth(2).unwrap_or_default().to_owned(),
        needs: needs.map(|name| name.replace('-', "_")).collect(),
        imports,
        exports,
    })
}
