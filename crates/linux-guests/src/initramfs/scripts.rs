//! What the guest's init runs.

use super::{CANNOT, READY, SharedRoot};

/// Prepares the guest: `setup` loads modules and mounts what it is given.
pub(super) fn rc(setup: &str) -> String {
    let script = RC.replace("@READY@", READY).replace("@SETUP@", setup);
    let script = script.replace("@NAME@", NAME);
    let inserts = setup.lines().any(|line| line.starts_with("insert "));
    let can_fail = inserts || setup.contains("|| cannot ");
    let cannot = if can_fail { cannot() } else { String::new() };
    script.replace("@CANNOT@", &(cannot + if inserts { INSERT } else { "" }))
}

/// A guest without what it was to have ends, and says why.
pub(super) fn cannot() -> String {
    format!("cannot() {{\n    echo \"{CANNOT}$1\"\n    /bin/busybox poweroff -f\n}}\n")
}

/// Loads a module of the archive. One that the kernel has loaded meanwhile is fine, too.
pub(super) fn insert(module: &str) -> String {
    format!("insert {module} {}\n", module.replace('-', "_"))
}

/// A module gets its options from the kernel's command line, as modprobe has it: `kvm_amd.npt=0`.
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

/// Mounts the disk `root` as the folder [`ROOT`]. The driver may need a moment to find it.
pub(super) fn mount_root(root: &str) -> String {
    format!(
        "for wait in 1 2 3 4 5 6 7 8 9 10; do [ -b {root} ] && break; sleep 0.1; done\n\
         mkdir {ROOT}\nmount {root} {ROOT} || cannot 'mount {root}'\n"
    )
}

/// Likewise a folder of the host.
pub(super) fn mount_shared_root(root: &SharedRoot) -> String {
    let (tag, options) = (quoted(&root.tag), quoted(&root.options));
    format!(
        "mkdir {ROOT}\nmount -t 9p -o {options} {tag} {ROOT} || cannot 'mount the folder that is the root'\n"
    )
}

/// In place of an init: hands over to that of what is mounted.
pub(super) fn start(init: &str) -> String {
    format!(
        "#!/bin/sh\n/etc/rc\nmount --move /dev {ROOT}/dev\numount /sys /proc\nexec switch_root {ROOT} {init}\n"
    )
}

/// Has the folder `base` the guest's devices, and temporary files of its own in `temporary`.
pub(super) fn furnish(base: &str, temporary: &str) -> String {
    format!(
        "for folder in proc sys dev; do mount -o rbind /$folder {base}/$folder; done\n\
         for folder in {temporary}; do mount -t tmpfs $folder {base}/$folder; done\n"
    )
}

/// The kernel starts modprobe in its own root, which has few modules; the system on the disk may
/// have all.
pub(super) fn modules_of_disk() -> String {
    MODULES_OF_DISK.replace("@ROOT@", ROOT)
}

const MODULES_OF_DISK: &str = "\
if [ -x @ROOT@/sbin/modprobe ] || [ -h @ROOT@/sbin/modprobe ]; then
    printf '#!/bin/sh\\n/bin/busybox modprobe \"$@\" 2> /dev/null || exec chroot @ROOT@ /sbin/modprobe \"$@\"\\n' > /etc/modprobe
    chmod +x /etc/modprobe
    echo /etc/modprobe > /proc/sys/kernel/modprobe
fi
";

/// Has the host's programs ask the guest's name server. The host's file may be a link to where the
/// guest has files of its own.
pub(super) const NAMES: &str = "\
names=$(readlink /host/etc/resolv.conf)
case $names in
    *run/*) names=/host/run/${names#*run/}; mkdir -p ${names%/*}; cp /etc/resolv.conf $names ;;
    *) mount --bind /etc/resolv.conf /host/etc/resolv.conf ;;
esac 2> /dev/null
";

/// Has the host's programs find the guest's own name. Where the host's file of names cannot be
/// replaced, the name is one that every host has.
pub(super) const OWN_NAME: &str = "\
(cat /host/etc/hosts; echo 127.0.0.1 softmetal) > /etc/hosts.tools 2> /dev/null
mount --bind /etc/hosts.tools /host/etc/hosts 2> /dev/null || hostname localhost
";

/// Starts all processors. Each would wait a tenth of a second for grace periods that are not
/// expedited.
pub(super) const PROCESSORS: &str = "\
read -r expedited < /sys/kernel/rcu_expedited
echo 1 > /sys/kernel/rcu_expedited
for online in /sys/devices/system/cpu/cpu*/online; do
    [ ! -e $online ] || echo 1 > $online || cannot 'start all processors'
done
echo $expedited > /sys/kernel/rcu_expedited
";

/// Has the system on a disk its own name, if it is one that it can find.
pub(super) fn name_of_disk() -> String {
    format!(
        "read -r name 2> /dev/null < {ROOT}/etc/hostname\n\
         [ -n \"$name\" ] && grep -qwsF \"$name\" {ROOT}/etc/hosts || name=localhost\nhostname \"$name\"\n"
    )
}

/// Runs the commands in another root. Their text stays in a file of its own.
pub(super) fn run_in(base: &str, home: &str, user: Option<&str>) -> String {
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

/// Runs the commands of the archive as a user.
pub(super) fn run_as(user: &str) -> String {
    format!("#!/bin/sh\nexec {}\n", su(user, "/bin/sh /etc/commands"))
}

pub(super) fn su(user: &str, command: &str) -> String {
    format!("su -s /bin/sh -c {} {}", quoted(command), quoted(user))
}

/// What a kernel may have been built without, or has as a module that is not here, that the
/// commands' streams, the guest's devices and shared folders take.
pub(super) fn checks(streams: bool, folders: bool) -> String {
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

/// A kernel that takes modules may have come without them.
const MISSING: &str = "\
missing=
[ ! -e /proc/modules ] || missing=\"its modules are not here; put them into lib/modules/$(uname -r) beside it, or \"
";

/// A text as the shell reads it back.
#[must_use]
pub fn quoted(text: &str) -> String {
    format!("'{}'", text.replace('\'', "'\\''"))
}

/// Where a disk with a system of its own is mounted.
pub(super) const ROOT: &str = "/root-of-disk";

/// The search path of commands in another root.
pub(super) const PATH: &str = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";

/// What the guest is called.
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
/// What programs of a distribution look for.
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
pub(super) const UP: &str = "\
ip link set eth0 up
";
pub(super) const DHCP: &str = "\
udhcpc -i eth0 -n -q -t 10 -T 1 -s /etc/udhcpc
";
/// What udhcpc runs when it has an address.
pub(super) const UDHCPC: &str = "\
#!/bin/sh
[ \"$1\" = bound ] || exit 0
ip address add \"$ip/$mask\" dev \"$interface\"
ip route add default via \"$router\"
echo \"nameserver $dns\" > /etc/resolv.conf
echo \"softmetal: $interface has $ip\"
";
// The console is the serial line, or Xen's; cttyhack finds out which, and makes it the controlling
// terminal.
pub(super) const INITTAB_SHELL: &str = "\
::sysinit:/etc/rc
::respawn:/bin/busybox cttyhack /bin/sh -l
::shutdown:/bin/busybox sync
";
/// The end of a session hangs up its terminal, which discards unsent output: `stty` waits for that.
pub(super) const INITTAB_RUN: &str = "\
::sysinit:/etc/rc
::wait:/bin/busybox cttyhack /bin/sh -c 'trap : INT QUIT; /etc/run; exec /bin/busybox stty cs8'
::wait:/etc/off
::shutdown:/bin/busybox sync
";
/// Init gives processes a second to end. Where the commands have left none, nobody needs it.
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
