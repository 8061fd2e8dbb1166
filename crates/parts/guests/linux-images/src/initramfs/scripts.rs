//! The guest's init scripts.

use super::{CANNOT, READY};

/// The boot script, including `setup`, which loads modules and mounts file systems.
pub(super) fn rc(setup: &str) -> String {
    let script = RC.replace("@READY@", READY).replace("@SETUP@", setup);
    let script = script.replace("@NAME@", NAME);
    let inserts = setup.lines().any(|line| line.starts_with("insert "));
    let can_fail = inserts || setup.contains("|| cannot ");
    let cannot = if can_fail {
        setup_failure_shell_function()
    } else {
        String::new()
    };
    script.replace("@CANNOT@", &(cannot + if inserts { INSERT } else { "" }))
}

/// Defines the shell function `cannot`, which reports a setup failure and powers off.
pub(super) fn setup_failure_shell_function() -> String {
    format!("cannot() {{\n    echo \"{CANNOT}$1\"\n    /bin/busybox poweroff -f\n}}\n")
}

/// The command that loads a module from the archive, unless it is already loaded.
pub(super) fn insert(module: &str) -> String {
    format!("insert {module} {}\n", module.replace('-', "_"))
}

/// Defines the shell function `insert`, which loads a module. Like modprobe, it takes module
/// options such as `kvm_amd.npt=0` from the kernel command line.
const INSERT: &str = "\
insert() {
    options=
    read -r line < /proc/cmdline
    for word in $line; do
        case $word in $2.*) options=\"$options ${word#*.}\" ;; esac
    done
    /bin/busybox insmod /lib/$1.ko $options || [ -d /sys/module/$2 ] || cannot \"load the module $1\"
}
";

/// Commands that wait for the disk `root` to appear and mount it at [`ROOT`].
pub(super) fn mount_root(root: &str) -> String {
    format!(
        "for wait in 1 2 3 4 5 6 7 8 9 10; do [ -b {root} ] && break; sleep 0.1; done\n\
         mkdir {ROOT}\nmount {root} {ROOT} || cannot 'mount {root}'\n"
    )
}

/// Commands that mount a shared host directory at [`ROOT`].
pub(super) fn mount_shared_root(tag: &str, options: &str) -> String {
    let tag = quoted(tag);
    let options = quoted(options);
    format!(
        "mkdir {ROOT}\nmount -t 9p -o {options} {tag} {ROOT} || cannot 'mount the folder that is the root'\n"
    )
}

/// An `/init` script that switches to the mounted root and runs its `init`, with the arguments that
/// the kernel has taken from its command line.
pub(super) fn switch_root_script(init: &str) -> String {
    let init = quoted(init);
    format!(
        "#!/bin/sh\n/etc/rc\nmount --move /dev {ROOT}/dev\numount /sys /proc\nexec switch_root {ROOT} {init} \"$@\"\n"
    )
}

/// Commands that bind `/proc`, `/sys` and `/dev` under `base`, and mount a tmpfs on each directory
/// in `temporary`.
pub(super) fn mount_system_dirs(base: &str, temporary: &str) -> String {
    format!(
        "for folder in proc sys dev; do mount -o rbind /$folder {base}/$folder; done\n\
         for folder in {temporary}; do mount -t tmpfs $folder {base}/$folder; done\n"
    )
}

/// Commands that make modprobe fall back to the root disk. The kernel runs it in the initramfs,
/// which has few modules.
pub(super) fn modprobe_fallback() -> String {
    MODULES_OF_DISK.replace("@ROOT@", ROOT)
}

const MODULES_OF_DISK: &str = "\
if [ -x @ROOT@/sbin/modprobe ] || [ -h @ROOT@/sbin/modprobe ]; then
    printf '#!/bin/sh\\n/bin/busybox modprobe \"$@\" 2> /dev/null || exec chroot @ROOT@ /sbin/modprobe \"$@\"\\n' > /etc/modprobe
    chmod +x /etc/modprobe
    echo /etc/modprobe > /proc/sys/kernel/modprobe
fi
";

/// Points the host's programs at the guest's DNS server. The host's `resolv.conf` may be a symlink
/// into `/run`, which the guest mounts over.
pub(super) const SETUP_RESOLV_CONF: &str = "\
names=$(readlink /host/etc/resolv.conf)
case $names in
    *run/*) names=/host/run/${names#*run/}; mkdir -p ${names%/*}; cp /etc/resolv.conf $names ;;
    *) mount --bind /etc/resolv.conf /host/etc/resolv.conf ;;
esac 2> /dev/null
";

/// Returns commands that bind-mount the guest's `resolv.conf` over the final target of the symlink
/// `link`. This handles the symlinks that [`SETUP_RESOLV_CONF`] misses, as on WSL and NixOS. The
/// link is resolved on the host, because `mount` would resolve an absolute link within the
/// initramfs.
pub(super) fn bind_resolv_conf_target(link: &std::path::Path) -> Option<String> {
    let target = link.canonicalize().ok().filter(|target| target != link)?;
    Some(format!(
        r#"names=/host{}
{{ [ -e "$names" ] || {{ mkdir -p "${{names%/*}}"; touch "$names"; }}
mount --bind /etc/resolv.conf "$names"; }} 2> /dev/null
"#,
        quoted(target.to_str()?)
    ))
}

/// Lets the host's programs resolve the guest's hostname. Falls back to `localhost` if `/etc/hosts`
/// cannot be replaced.
pub(super) const SETUP_HOSTS: &str = "\
(cat /host/etc/hosts; echo 127.0.0.1 softmetal) > /etc/hosts.tools 2> /dev/null
mount --bind /etc/hosts.tools /host/etc/hosts 2> /dev/null || hostname localhost
";

/// Brings all vCPUs online. Without expedited RCU grace periods, each would take 100 ms.
pub(super) const PROCESSORS: &str = "\
read -r expedited < /sys/kernel/rcu_expedited
echo 1 > /sys/kernel/rcu_expedited
for online in /sys/devices/system/cpu/cpu*/online; do
    [ ! -e $online ] || echo 1 > $online || cannot 'start all processors'
done
echo $expedited > /sys/kernel/rcu_expedited
";

/// Commands that adopt the root disk's hostname if its `/etc/hosts` lists it.
pub(super) fn adopt_disk_hostname() -> String {
    format!(
        "read -r name 2> /dev/null < {ROOT}/etc/hostname\n\
         [ -n \"$name\" ] && grep -qwsF \"$name\" {ROOT}/etc/hosts || name=localhost\nhostname \"$name\"\n"
    )
}

/// Returns a launcher script that copies `/etc/commands` into the root at `base`, and runs it there
/// with `chroot`.
pub(super) fn run_in_chroot(base: &str, home: &str, user: Option<&str>) -> String {
    let (tool, shell) = match user {
        None => (String::new(), "/bin/sh /run/commands".to_owned()),
        Some(user) => (
            format!("cp /bin/busybox {base}/run/busybox\n"),
            format!("/run/busybox {}", su(user, "/bin/sh /run/commands")),
        ),
    };
    format!(
        "#!/bin/sh\ncp /etc/commands {base}/run/commands\n{tool}\
         export PATH={PATH} HOME={home}\n\
         exec chroot {base} {shell}\n"
    )
}

/// A script that runs the commands as `user`.
pub(super) fn run_as(user: &str) -> String {
    format!("#!/bin/sh\nexec {}\n", su(user, "/bin/sh /etc/commands"))
}

pub(super) fn su(user: &str, command: &str) -> String {
    format!("su -s /bin/sh -c {} {}", quoted(command), quoted(user))
}

/// Commands that check for the kernel features needed by device nodes, streams and shared
/// directories.
pub(super) fn kernel_feature_checks(streams: bool, folders: bool) -> String {
    let mut needs = vec![("[ -c /dev/null ]", "DEVTMPFS")];
    if streams {
        needs.push(("[ -c /dev/ttyS3 ]", "SERIAL_8250_RUNTIME_UARTS=4"));
    }
    if folders {
        needs.extend([
            ("[ -d /sys/bus/pci/drivers/virtio-pci ]", "VIRTIO_PCI"),
            (
                "[ -d /sys/bus/virtio/drivers/9pnet_virtio ]",
                "NET_9P_VIRTIO",
            ),
            ("grep -q 9p /proc/filesystems", "9P_FS"),
        ]);
    }
    let needs = needs.into_iter().map(|(check, option)| {
        let can_be_module = !["DEVTMPFS", "SERIAL_8250_RUNTIME_UARTS=4"].contains(&option);
        let missing = if can_be_module { MISSING } else { "missing=\n" };
        format!("{check} || {{\n{missing}cannot \"use this kernel: ${{missing}}build it with CONFIG_{option}\"\n}}\n")
    });
    needs.collect()
}

/// Sets `missing` to a hint for the error message if the kernel supports modules, because the user
/// may have supplied the kernel without its modules.
const MISSING: &str = "\
missing=
[ ! -e /proc/modules ] || missing=\"its modules are not here; put them into lib/modules/$(uname -r) beside it, or \"
";

/// Quotes `text` for the shell.
#[must_use]
pub fn quoted(text: &str) -> String {
    format!("'{}'", text.replace('\'', "'\\''"))
}

/// The mount point of the root disk.
pub(super) const ROOT: &str = "/root-of-disk";

/// The search path of commands in another root.
pub(super) const PATH: &str = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";

/// The guest's hostname.
const NAME: &str = "softmetal";

const RC: &str = "\
#!/bin/sh
@CANNOT@/bin/busybox mount -t proc proc /proc
/bin/busybox mount -t sysfs sys /sys
/bin/busybox mount -t devtmpfs dev /dev
/bin/busybox --install -s
mkdir /dev/pts /dev/shm
mount -t devpts -o gid=5,mode=620 devpts /dev/pts
mount -t tmpfs -o mode=1777 shm /dev/shm
ln -s /proc/self/fd /dev/fd
ip link set lo up
hostname @NAME@
# As systemd has it: what starts later has a higher number.
echo 4194304 > /proc/sys/kernel/pid_max
@SETUP@echo '@READY@'
";
/// Files in `/etc` that a distribution's programs expect.
pub(super) const FILES: [(&str, &str); 6] = [
    (
        "etc/hosts",
        "127.0.0.1 localhost softmetal\n::1 localhost ip6-localhost ip6-loopback\n",
    ),
    ("etc/hostname", "softmetal\n"),
    (
        "etc/passwd",
        "root:x:0:0:root:/root:/bin/sh\nnobody:x:65534:65534:nobody:/nonexistent:/bin/false\n",
    ),
    (
        "etc/group",
        "root:x:0:\ntty:x:5:\naudio:x:29:\nvideo:x:44:\nnogroup:x:65534:\n",
    ),
    ("etc/shells", "/bin/sh\n"),
    (
        "etc/profile",
        "export PS1='softmetal:\\w# ' HOME=/root LANG=C.UTF-8\n",
    ),
];
pub(super) const SET_LOCALE: &str = "export LANG=C.UTF-8";
pub(super) const UP: &str = "\
ip link set eth0 up
";
pub(super) const DHCP: &str = "\
udhcpc -i eth0 -n -q -t 10 -T 1 -s /etc/udhcpc
";
/// The script that udhcpc runs after obtaining a lease.
pub(super) const UDHCPC: &str = "\
#!/bin/sh
[ \"$1\" = bound ] || exit 0
ip address add \"$ip/$mask\" dev \"$interface\"
ip route add default via \"$router\"
echo \"nameserver $dns\" > /etc/resolv.conf
echo \"softmetal: $interface has $ip\"
";
// The console is the serial port, or Xen's; cttyhack finds out which, and makes it the controlling
// terminal.
pub(super) const INITTAB_SHELL: &str = "\
::sysinit:/etc/rc
::respawn:/bin/busybox cttyhack /bin/sh -l
::shutdown:/bin/busybox sync
";
/// The inittab for running commands. `stty` waits for pending output, which would otherwise be
/// discarded when the session ends and hangs up its terminal.
pub(super) const INITTAB_RUN: &str = "\
::sysinit:/etc/rc
::wait:/bin/busybox cttyhack /bin/sh -c 'trap : INT QUIT; /etc/run; exec /bin/busybox stty cs8'
::wait:/etc/off
::shutdown:/bin/busybox sync
";
/// Powers off. Skips init's one-second grace period if no other process is left.
pub(super) const OFF: &str = "\
#!/bin/sh
running=0
for process in /proc/[1-9]*; do
    name=
    read -r name < $process/cmdline
    [ -z \"$name\" ] || running=$((running + 1))
done 2> /dev/null
# Setting a mode waits until the console has sent all.
/bin/busybox stty cs8 < /dev/console 2> /dev/null
# Init and this.
[ $running -gt 2 ] && exec /bin/busybox poweroff
exec /bin/busybox poweroff -f
";

#[cfg(test)]
mod tests {
    #[test]
    fn resolv_conf_is_bind_mounted_at_final_symlink_target() {
        let dir = tempfile::tempdir().unwrap();
        let path = |name| dir.path().canonicalize().unwrap().join(name);
        std::fs::write(path("file"), "").unwrap();
        for (link, target) in [("first", "second"), ("second", "file")] {
            std::os::unix::fs::symlink(path(target), path(link)).unwrap();
        }
        let script = super::bind_resolv_conf_target(&path("first")).unwrap();
        assert!(script.contains(path("file").to_str().unwrap()), "{script}");
        assert_eq!(super::bind_resolv_conf_target(&path("file")), None);
    }
}
