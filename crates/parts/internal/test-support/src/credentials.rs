//! Credentials as an operator with an authority of their own provides them.

use std::path::Path;
use std::process::Command;

/// Lets OpenSSL write a new `ca.crt` into `directory`, and a `tls.crt` and `tls.key` for `name`,
/// such as `IP:127.0.0.1`.
pub fn openssl_credentials(directory: &Path, name: &str) {
    let new = "req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -noenc";
    let authority = format!("{new} -subj /CN=authority -keyout ca.key -out ca.crt");
    let node = format!(
        "{new} -subj /CN=node -keyout tls.key -out tls.crt -CA ca.crt -CAkey ca.key \
         -addext basicConstraints=CA:FALSE -addext subjectAltName={name}"
    );
    for arguments in [authority, node] {
        let mut command = Command::new("openssl");
        command.args(arguments.split(' ')).current_dir(directory);
        let output = command.output().unwrap();
        assert!(output.status.success(), "{output:?}");
    }
}
