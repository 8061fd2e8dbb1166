//! Benchmarks a unikernel web server for a shfs volume against Debian's nginx.

use std::fs;
use std::io::Write;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result};
use comfy_table::Table;
use shfs::{HostFile, Store};

use crate::debian_server::{Forms, Program, Service};
use crate::guest::{Description, Guest};
use crate::image::Image;
use crate::load::{Exchange, Load, Page};
use crate::rates::{new_table, rates, row};
use crate::{process, program};

/// Describes a server guest that runs the image `web`, with the volume in the file `disk`.
///
/// # Errors
///
/// When the image cannot be built.
pub fn description(image: &Image, disk: &Path, memory: u64) -> Result<Description> {
    Ok(Description {
        kernel: image.kernel()?,
        initrd: None,
        command_line: format!("ip=10.0.2.15/24 cache={}", memory / 4),
        memory,
        disk: Some(disk.to_owned()),
        port: 80,
        ready: "ready on".into(),
        shown: false,
    })
}

/// Benchmarks each server with requests for [`page`].
///
/// # Errors
///
/// When a server fails, or Debian's packages are unavailable.
pub fn table(memory: u64, load: Load, runs: usize) -> Result<Table> {
    let page = page();
    let exchanges: [(&str, &dyn Exchange); 1] = [("GET", &page)];
    let mut table = new_table(&exchanges);
    let directory = tempfile::tempdir()?;
    let volume = directory.path().join("volume");
    let file = fs::File::create_new(&volume)?;
    file.set_len(1 << 20)?;
    let file = fs::File::options().read(true).write(true).open(&volume)?;
    let mut store = Store::make(HostFile::new(file)?.without_flushes(), 8, [1; 16])?;
    store.put("index.html", &page.0)?;
    let image = Image::build("web")?;
    let guest = Guest::start(description(&image, &volume, memory)?, TIMEOUT)?;
    let measured = rates(guest.address, Some(&guest), &exchanges, load, runs)?;
    row(&mut table, "unikernel", Some((&guest, memory)), &measured);
    drop(guest);

    let forms = forms()?;
    for (name, description) in [
        ("nginx as it is, unikernel", forms.unikernel),
        ("nginx, Debian guest", forms.guest),
        ("nginx, container in that guest", forms.container),
    ] {
        let memory = description.memory;
        let guest = Guest::start(description, TIMEOUT)?;
        let measured = rates(guest.address, Some(&guest), &exchanges, load, runs)?;
        row(&mut table, name, Some((&guest, memory)), &measured);
    }

    let root = directory.path().to_str().context("a temporary folder")?;
    fs::write(directory.path().join("index.html"), &page.0)?;
    let written = |port: u16| {
        let mut file = fs::File::create(directory.path().join("nginx.conf"))?;
        file.write_all(nginx_config(&format!("127.0.0.1:{port}"), root).as_bytes())
    };
    let native = forms.program.native(|port| {
        // If the write fails, nginx reports the missing file and does not start.
        let _ = written(port);
        ["-p", root, "-e", "stderr", "-c", "nginx.conf"]
            .map(str::to_owned)
            .to_vec()
    })?;
    let measured = rates(native.address, None, &exchanges, load, runs)?;
    row(&mut table, "nginx, this host", None, &measured);
    Ok(table)
}

/// The benchmark's page: 612 bytes, like nginx's default page.
#[must_use]
pub fn page() -> Page {
    Page(vec![b'x'; 612])
}

/// Prepares Debian's nginx, serving [`page`], in each of the compared deployments.
///
/// # Errors
///
/// When the image cannot be built, or a package cannot be downloaded.
pub fn forms() -> Result<Forms> {
    let Page(page) = page();
    let settings = nginx_config("80", "/etc");
    // At level `notice`, nginx logs a line at startup that serves as the ready marker.
    let verbose = settings.replace("stderr;", "stderr notice;");
    let nginx = program::Program::of_packages(&["nginx"], "nginx")?;
    let nginx = nginx
        .file("/etc/nginx.conf", verbose.into_bytes())
        .file("/etc/index.html", page.clone())
        .arguments(["-e", "stderr", "-c", "/etc/nginx.conf"]);
    let unikernel = process::server(&nginx, NGINX_MEMORY, 80, "getrlimit")?;
    let service = Service {
        script: SCRIPT,
        files: &[
            ("etc/nginx.conf", settings.as_bytes()),
            ("etc/index.html", &page),
        ],
        ready: "softmetal: serving",
        port: 80,
    };
    Program::nginx()?.forms(unikernel, service, DEBIAN_MEMORY)
}

/// Configures a single nginx process that serves `root`, and keeps connections alive.
fn nginx_config(listen: &str, root: &str) -> String {
    let temporary = ["client_body", "proxy", "fastcgi", "uwsgi", "scgi"];
    let temporary = temporary.map(|kind| format!("{kind}_temp_path /tmp/nginx-{kind};"));
    format!(
        "daemon off; master_process off; pid /dev/null; error_log stderr;\n\
         events {{ worker_connections 256; }}\n\
         http {{ access_log off; keepalive_requests 100000000; {}\n\
         server {{ listen {listen}; root {root}; }} }}\n",
        temporary.concat()
    )
}

/// The published figures for the rows of [`table`]: means of the authors' measurements.
pub const PUBLISHED: &str = "Unikraft's figure 13, in thousand pages/s: unikernel 292, bare Linux \
    176, Docker 160, Linux guest 104, Mirage 26";
const SCRIPT: &str = "\
mkdir -p /var/log/nginx
/bin/nginx -e stderr -c /etc/nginx.conf &
until wget -q -O /dev/null http://127.0.0.1/; do usleep 10000; done
echo 'softmetal: serving'
wait";
const NGINX_MEMORY: u64 = 64 << 20;
const TIMEOUT: Duration = Duration::from_secs(120);
const DEBIAN_MEMORY: u64 = 256 << 20;
