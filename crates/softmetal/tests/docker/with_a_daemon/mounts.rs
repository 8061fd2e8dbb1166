//! Tests of bind mounts. Either a container's writes to a mount reach the host, or the container
//! refuses to start.

use super::*;

#[test]
#[ignore = "long test"]
fn long_bind_mount_writes_reach_host_or_mount_is_refused() {
    require!(program "apt-get");
    let setting = Setting::new();
    assert_eq!(setting.run("one", &["env"]).code, Some(0));
    unshared_sources_are_refused(&setting);
    shared_and_system_sources_work(&setting);
    locks_exclude_the_host(&setting);
    copies_need_a_shared_source(&setting);
    restarts_need_their_directory(&setting);
}

fn unshared_sources_are_refused(setting: &Setting) {
    let root = setting.0.path().display();
    let prepare = format!(
        "ln -s ../two link; ln -s .. up
        docker volume create -o type=none -o o=bind -o device={root}/two absent
        docker volume create -o type=none -o o=bind -o device={root} parent"
    );
    setting.succeeds("one", &prepare);
    for options in [
        &format!("-v {root}/new:/out"),
        &format!("--runtime runc -v '{root}/a \"b\":/out'"),
        &format!("--mount type=bind,src={root}/two,dst=/out"),
        "-v $PWD/link:/out",
        "-v $PWD/up:/out",
        "-v absent:/out",
        "-v parent:/out",
        "-v /etc/new:/out",
    ] {
        let script = format!("docker run --rm --network none {options} box touch /out/file");
        let ended = setting.run("one", &["--", "sh", "-c", &script]);
        assert_ne!(ended.code, Some(0), "{options}");
        assert!(ended.errors.contains("--share"), "{options}: {ended:?}");
    }
}

fn shared_and_system_sources_work(setting: &Setting) {
    let script = r#"
        docker volume create -o type=none -o o=bind -o device=$PWD here > /dev/null
        docker volume create -o type=tmpfs -o device=tmpfs scratch > /dev/null
        odd='a&b "ü" \n'
        docker run --rm -v "$PWD/$odd:/new" -v here:/here -v scratch:/scratch -v plain:/plain \
            -v /var/run/docker.sock:/socket -v /etc/localtime:/localtime:ro \
            -v /etc/timezone:/timezone:ro box sh -ec '
            echo new > /new/file; cp /localtime /timezone /here
            mkdir /here/data; chown 999 /here/data'
        cat "$odd/file"
        head -c 4 localtime
        [ ! -e /etc/localtime ] || cmp localtime /etc/localtime
        [ ! -e /etc/timezone ] || cmp timezone /etc/timezone
        docker run --rm --runtime runc -u 999 -v $PWD/data:/data box sh -ec '
            mkdir /data/own; touch /data/own/file; stat -c " %u" /data/own/file'"#;
    assert_eq!(setting.succeeds("one", script), "new\nTZif 999\n");
}

/// Checks that file locks are exclusive between a container and the host. The first wait for the
/// lock is interrupted by a signal. After the second wait, the waiter must see what the lock holder
/// wrote.
fn locks_exclude_the_host(setting: &Setting) {
    let script = r#"
        cp -L --parents /usr/bin/flock $(ldd /usr/bin/flock | grep -o '/lib[^ ]*') .
        echo one > list; exec 9>> list; flock 9; exec 8< .; flock 8
        docker run --rm --network none -v $PWD:/here box sh -ec '
            exec 3< /here/list; cat <&3
            if chroot /here /usr/bin/flock -n 4 4< /here; then echo both have the directory; fi
            chroot /here /usr/bin/flock -w 0.1 3 || : > /here/waited
            chroot /here /usr/bin/flock 3; cat <&3' 9>&- &
        until [ -e waited ]; do kill -0 $!; sleep 0.1; done
        echo two >&9; flock -u 9; wait $!"#;
    assert_eq!(setting.succeeds("one", script), "one\ntwo\n");
}

fn copies_need_a_shared_source(setting: &Setting) {
    let copy = |source| {
        format!("echo text > note; docker cp note $(docker create -v {source}:/in box):/in")
    };
    setting.succeeds("one", &copy("$PWD/copies"));
    assert_eq!(
        fs::read(setting.0.path().join("one/copies/note")).unwrap(),
        b"text\n"
    );
    let refused = setting.run("one", &["--", "sh", "-c", &copy("${PWD%/*}/copies")]);
    assert_eq!(refused.code, Some(1), "{refused:?}");
    assert!(refused.errors.contains("--share"), "{refused:?}");
}

fn restarts_need_their_directory(setting: &Setting) {
    let start = "docker run -d --init --restart unless-stopped --name service -v $PWD/data:/data \
        box sleep 999";
    setting.succeeds("one", start);
    assert_eq!(setting.run("one", &["stop"]).code, Some(0));
    let inspect = "docker inspect -f '{{.State.Running}} {{.State.Error}}' service";
    let state = setting.succeeds("two", inspect);
    assert!(
        state.starts_with("false") && state.contains("--share"),
        "{state}"
    );
    setting.succeeds("one", "docker exec service /busybox touch /data/record");
    assert!(setting.0.path().join("one/data/record").exists());
}
