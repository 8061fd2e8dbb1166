//! Runs Debian's servers as baselines: in a Debian guest, in a container, and on the host.

use std::fs;
use std::io::Write;
use std::net::{Ipv4Addr, SocketAddr, TcpListener, TcpStream};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use cpio::newc;
use linux_guests::initramfs::{Addressing, RamDisk};
use linux_guests::{Flavour, Net, debian};

use crate::guest::Description;

/// A program from a Debian package, with its shared libraries.
#[derive(Debug)]
pub struct Program {
    file: PathBuf,
    /// The name under which the program is started.
    name: &'static str,
    /// The library directories of the downloaded packages.
    libraries: Vec<PathBuf>,
    /// Libraries of packages that are installed on this host in a version that can no longer be
    /// downloaded.
    installed: Vec<PathBuf>,
}

/// How a guest runs a server.
#[derive(Clone, Copy, Debug)]
pub struct Service<'a> {
    /// Shell commands that start the server. The network is up, with the address 10.0.2.15.
    pub script: &'a str,
    /// Further files for the guest: path and contents.
    pub files: &'a [(&'a str, &'a [u8])],
    /// The text that the guest prints when the server is ready.
    pub ready: &'a str,
    /// The server's TCP port.
    pub port: u16,
}

/// One Debian server in each of the compared deployments.
#[derive(Debug)]
pub struct Forms {
    /// As a unikernel.
    pub unikernel: Description,
    /// In a Debian guest.
    pub guest: Description,
    /// In a container inside a Debian guest.
    pub container: Description,
    /// The server's files as a cpio archive, in which `etc/service` starts it.
    pub archive: Vec<u8>,
    /// The program, to run on the host.
    pub program: Program,
}

impl Program {
    /// Downloads the packages of redis-server, unless they are cached.
    ///
    /// # Errors
    ///
    /// Without apt or network.
    pub fn redis() -> Result<Self> {
        // `redis-check-rdb` is a multi-call binary, which runs as the server if `argv[0]` is
        // `redis-server`.
        let file = "usr/bin/redis-check-rdb";
        Self::download("redis-server", "redis-tools", file, &REDIS_LIBRARIES)
    }

    /// Downloads the packages of nginx, unless they are cached.
    ///
    /// # Errors
    ///
    /// Without apt or network.
    pub fn nginx() -> Result<Self> {
        Self::download("nginx", "nginx", "usr/sbin/nginx", &NGINX_LIBRARIES)
    }

    fn download(name: &'static str, package: &str, file: &str, needed: &[&str]) -> Result<Self> {
        let file = debian::package(package)?.join(file);
        let mut libraries = Vec::new();
        let mut installed = Vec::new();
        for name in needed {
            let package = match debian::package(name) {
                Ok(package) => package,
                Err(error) => {
                    let files = installed_libraries(name);
                    if files.is_empty() {
                        return Err(error.into());
                    }
                    installed.extend(files);
                    continue;
                }
            };
            for directory in ["lib", "usr/lib"] {
                let directory = package.join(directory).join(TRIPLET);
                if directory.exists() {
                    libraries.push(directory);
                }
            }
        }
        Ok(Self {
            file,
            name,
            libraries,
            installed,
        })
    }

    /// Prepares all deployments of this server for comparison: `unikernel`, and Debian guests that
    /// have `memory` bytes of RAM.
    ///
    /// # Errors
    ///
    /// As [`guest`](Self::guest).
    pub fn forms(self, unikernel: Description, service: Service<'_>, memory: u64) -> Result<Forms> {
        let script = [("etc/service", service.script.as_bytes())];
        let files = &[service.files, &script].concat();
        Ok(Forms {
            unikernel,
            guest: self.guest(service, memory)?,
            container: self.container(Service { files, ..service }, memory)?,
            archive: self.build_archive(files)?,
            program: self,
        })
    }

    /// A Debian guest that runs only this program.
    ///
    /// # Errors
    ///
    /// When the kernel is unavailable, or a file cannot be read.
    pub fn guest(&self, service: Service<'_>, memory: u64) -> Result<Description> {
        let script = format!("ip address add 10.0.2.15/24 dev eth0\n{}", service.script);
        self.describe_guest(&script, &[], service, memory)
    }

    /// A Debian guest that runs `etc/service` in a container: in namespaces of its own, behind a
    /// veth pair and a bridge, like Docker's but without address translation.
    fn container(&self, service: Service<'_>, memory: u64) -> Result<Description> {
        let scripts = [("etc/container", CONTAINER.as_bytes())];
        let files = &[service.files, &scripts].concat();
        let service = Service { files, ..service };
        self.describe_guest(CONTAINER_HOST, &["veth", "bridge"], service, memory)
    }

    fn describe_guest(
        &self,
        script: &str,
        modules: &[&str],
        service: Service<'_>,
        memory: u64,
    ) -> Result<Description> {
        let files = debian::obtain(Flavour::Cloud, Some(Net::Virtio))?;
        let modules = [files.modules.clone(), files.modules(modules)?].concat();
        let busybox = fs::read(&files.busybox).context("busybox")?;
        let mut initrd = RamDisk::new(&busybox, Addressing::Manual)
            .with_commands(Some(script))
            .with_network(&modules)
            .build()?;
        // An initramfs may be several concatenated archives, each aligned to four bytes.
        initrd.resize(initrd.len().next_multiple_of(4), 0);
        initrd.extend(self.build_archive(service.files)?);
        Ok(Description {
            kernel: linux_guests::kernel::read(&files.kernel)?,
            initrd: Some(initrd),
            command_line: "console=ttyS0 quiet panic=-1 cryptomgr.notests".into(),
            memory,
            disk: None,
            port: service.port,
            ready: service.ready.into(),
            shown: false,
        })
    }

    fn build_archive(&self, others: &[(&str, &[u8])]) -> Result<Vec<u8>> {
        let mut bytes = Vec::new();
        let mut add = |name: &str, mode, contents: &[u8]| -> Result<()> {
            let entry = newc::Builder::new(name).mode(mode).nlink(1);
            let mut writer =
                entry.write(std::mem::take(&mut bytes), u32::try_from(contents.len())?);
            writer.write_all(contents)?;
            bytes = writer.finish()?;
            Ok(())
        };
        add("lib64", 0o040_755, b"")?;
        add(&format!("lib/{TRIPLET}"), 0o040_755, b"")?;
        let program = fs::read(&self.file)?;
        add(&format!("bin/{}", self.name), 0o100_755, &program)?;
        for (name, contents) in others {
            add(name, 0o100_644, contents)?;
        }
        let loader = format!("/lib/{TRIPLET}/{LOADER}");
        add(&format!("lib64/{LOADER}"), 0o120_777, loader.as_bytes())?;
        let downloaded = self.libraries.iter().flat_map(|directory| files(directory));
        for library in downloaded.chain(self.installed.iter().cloned()) {
            let name = library.file_name().unwrap_or_default().to_string_lossy();
            let name = format!("lib/{TRIPLET}/{name}");
            match fs::read_link(&library) {
                Ok(target) => add(&name, 0o120_777, target.as_os_str().as_encoded_bytes())?,
                Err(_) => add(&name, 0o100_755, &fs::read(&library)?)?,
            }
        }
        Ok(newc::trailer(bytes)?)
    }

    /// Starts the program on the host. `arguments` receives a free loopback port.
    ///
    /// # Errors
    ///
    /// When the program does not accept connections.
    pub fn native(&self, arguments: impl FnOnce(u16) -> Vec<String>) -> Result<Native> {
        let free = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?;
        let address = free.local_addr()?;
        drop(free);
        let mut loaders = self
            .libraries
            .iter()
            .map(|directory| directory.join(LOADER));
        let loader = loaders.find(|loader| loader.exists());
        let installed = self.installed.iter().filter_map(|file| file.parent());
        let directories = self.libraries.iter().map(PathBuf::as_path);
        let path: Vec<_> = directories
            .chain(installed)
            .map(Path::to_string_lossy)
            .collect();
        let server = Command::new(loader.context("libc6 has no loader")?)
            .args(["--library-path", &path.join(":"), "--argv0", self.name])
            .arg(&self.file)
            .args(arguments(address.port()))
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .spawn()
            .context(self.name)?;
        let mut native = Native { address, server };
        let until = Instant::now() + Duration::from_secs(10);
        while TcpStream::connect(address).is_err() {
            if native.server.try_wait()?.is_some() || Instant::now() > until {
                bail!("{} does not start on this host", self.name);
            }
            thread::sleep(Duration::from_millis(10));
        }
        Ok(native)
    }
}

/// A server process on the host, which is killed on drop.
#[derive(Debug)]
pub struct Native {
    /// The listening address.
    pub address: SocketAddr,
    server: Child,
}

impl Drop for Native {
    fn drop(&mut self) {
        // The server may have exited already.
        let _ = self.server.kill();
        let _ = self.server.wait();
    }
}

/// The shared libraries of a package that is installed on this host.
fn installed_libraries(package: &str) -> Vec<PathBuf> {
    let listed = Command::new("dpkg").args(["-L", package]).output();
    let listed = listed.map_or_else(|_| Vec::new(), |listed| listed.stdout);
    let listed = String::from_utf8_lossy(&listed);
    let files = listed
        .lines()
        .filter(|line| line.contains(".so") && line.contains(TRIPLET));
    files.map(PathBuf::from).collect()
}

/// The files in a directory, without its subdirectories.
fn files(directory: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(directory).into_iter().flatten().flatten();
    let paths = entries
        .map(|entry| entry.path())
        .filter(|path| !path.is_dir());
    paths.collect()
}

/// The setup script for the guest that hosts the container. It routes the service's address to a
/// bridge.
const CONTAINER_HOST: &str = "\
set -e
ip address add 10.0.2.14/24 dev eth0
brctl addbr br0
ip address add 172.17.0.1/16 dev br0
ip link set br0 up
ip route add 10.0.2.15 via 172.17.0.2
echo 0 > /proc/sys/net/ipv4/neigh/eth0/proxy_delay
sysctl -qw net.ipv4.ip_forward=1 net.ipv4.conf.eth0.proxy_arp=1
exec unshare --net sh /etc/container";
/// The setup script for the container. It creates a veth pair, and attaches one end to the guest's
/// bridge.
const CONTAINER: &str = "\
set -e
ip link add type veth
ip link set veth0 netns 1
nsenter -t 1 -n sh -c 'brctl addif br0 veth0 && ip link set veth0 up'
ip address add 172.17.0.2/16 dev veth1
ip address add 10.0.2.15/32 dev veth1
ip link set veth1 up
ip link set lo up
ip route add default via 172.17.0.1
exec unshare --mount --uts --ipc --pid --fork sh /etc/service";
const TRIPLET: &str = "x86_64-linux-gnu";
const LOADER: &str = "ld-linux-x86-64.so.2";
/// The transitive dependencies of redis-tools.
const REDIS_LIBRARIES: [&str; 14] = [
    "libc6",
    "libatomic1",
    "libjemalloc2",
    "liblzf1",
    "libssl3",
    "libsystemd0",
    "libcap2",
    "libgcrypt20",
    "libgpg-error0",
    "liblz4-1",
    "liblzma5",
    "libzstd1",
    "libstdc++6",
    "libgcc-s1",
];
const NGINX_LIBRARIES: [&str; 5] = ["libc6", "libcrypt1", "libpcre2-8-0", "libssl3", "zlib1g"];
