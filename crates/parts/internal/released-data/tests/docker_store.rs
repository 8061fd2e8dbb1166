//! The store of `softmetal docker`, with an image, a container and a volume.

use test_support::require;

use crate::archive::unpack_all;
use crate::output::succeed;
use crate::tool::softmetal;

const SCRIPT: &str = "
    docker images --quiet --no-trunc notes:1
    docker volume ls --quiet --filter label=shop=tea
    docker export reader | tar -xO note";

const EXPECTED: &str = "\
    sha256:44f1aa9211854dc55ab0aae917b3c0b78872133a94c60ff16dd2b9e7c2615550\n\
    orders\n\
    a file in an image\n";

/// The daemon's VM is a cache, which this test must first build from Debian's packages.
#[test]
#[ignore = "long test"]
fn long_daemon_finds_all_that_was_stored() {
    require!(program "apt-get");
    let data = unpack_all("d621f630/docker.tar.xz");
    let mut docker = softmetal(&data, "docker --store . -- sh -ec");
    assert_eq!(succeed(docker.arg(SCRIPT)).stdout, EXPECTED);
}
