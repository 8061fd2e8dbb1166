//! Extended attributes. `trusted` and `security` attributes could grant privileges on the host, so
//! they are stored there under a reserved `user` prefix.

use std::fs::File;

use rustix::buffer::spare_capacity;
use rustix::fs::{XattrFlags, flistxattr, getxattr, listxattr, removexattr, setxattr};
use rustix::io::{Errno, Result};

use crate::attributes::is_device;
use crate::host::FileKey;
use crate::overrides::{SET_ID, file_key, supports_user_xattrs};
use crate::{Export, host};

/// The prefix of reserved attribute names, which the guest can neither see nor set.
const RESERVED: &[u8] = b"user.virtio-9p.";
const ACCESS_ACL: &[u8] = b"system.posix_acl_access";
pub(crate) const DEFAULT_ACL: &[u8] = b"system.posix_acl_default";
/// The maximum size of a value, and of a list of names.
const XATTR_MAX: usize = 1 << 16;

impl Export {
    /// The value of an extended attribute.
    ///
    /// # Errors
    ///
    /// Returns the errors of `getxattr`. `trusted` and `security` attributes need mapped owners.
    pub fn xattr(&self, file: &File, name: &[u8]) -> Result<Vec<u8>> {
        let stored = self.host_xattr_name(name)?;
        if !self.lock_memory().xattrs.is_empty()
            && let Some(key) = self.unstored_key(file, name)?
        {
            let memory = self.lock_memory();
            let value = memory.xattrs.of(&key).and_then(|all| all.get(name));
            return value.cloned().ok_or(Errno::NODATA);
        }
        // Report a missing attribute as `ENODATA`. Linux reads ACLs and capabilities as part of
        // other system calls, and any other error would make those calls fail.
        if !name.starts_with(b"user.")
            && !list_host_xattrs(file).is_ok_and(|all| all.contains(&stored))
        {
            return Err(Errno::NODATA);
        }
        self.host_xattr(file, &stored)
    }

    /// The names of the extended attributes, each followed by a zero.
    ///
    /// # Errors
    ///
    /// Returns the errors of `listxattr`.
    pub fn xattr_names(&self, file: &File) -> Result<Vec<u8>> {
        let mut list = Vec::new();
        for stored in list_host_xattrs(file)? {
            let name = stored.strip_prefix(RESERVED).unwrap_or(&stored);
            if self.host_xattr_name(name).as_ref() == Ok(&stored) {
                list.extend(name.iter().chain(&[0]));
            }
        }
        let key = file_key(&host::status(file)?);
        for (name, _) in self.lock_memory().xattrs.of(&key).into_iter().flatten() {
            list.extend(name.iter().chain(&[0]));
        }
        Ok(list)
    }

    /// Sets an extended attribute.
    ///
    /// # Errors
    ///
    /// Returns the errors of `setxattr`.
    pub fn set_xattr(
        &self,
        file: &File,
        name: &[u8],
        value: &[u8],
        flags: XattrFlags,
    ) -> Result<()> {
        if let Some(key) = self.unstored_key(file, name)? {
            self.check_writable(file)?;
            if name.len() + value.len() > XATTR_MAX {
                return Err(Errno::TOOBIG);
            }
            return self.lock_memory().xattrs.set(key, name, value, flags);
        }
        let old = self.attributes(file)?;
        let set_id_bits = host::mode(&old) & SET_ID;
        self.set_host_xattr(file, &self.host_xattr_name(name)?, value, flags)?;
        // Setting an access ACL also changes the file's mode on the host, so update the mode
        // override to match.
        if name == ACCESS_ACL && (set_id_bits != 0 || is_device(host::kind(&old))) {
            self.set_mode(file, host::mode(&host::status(file)?) | set_id_bits)?;
        }
        Ok(())
    }

    /// Removes an extended attribute.
    ///
    /// # Errors
    ///
    /// Returns the errors of `removexattr`.
    pub fn remove_xattr(&self, file: &File, name: &[u8]) -> Result<()> {
        if let Some(key) = self.unstored_key(file, name)? {
            self.check_writable(file)?;
            return self.lock_memory().xattrs.remove(&key, name);
        }
        self.remove_host_xattr(file, &self.host_xattr_name(name)?)
    }

    /// Identifies `file` if its attribute `name` can only be kept in memory.
    fn unstored_key(&self, file: &File, name: &[u8]) -> Result<Option<FileKey>> {
        // Overlayfs works without its attributes on these files, and expects `EPERM` then.
        if !self.host_xattr_name(name)?.starts_with(RESERVED)
            || name.starts_with(b"trusted.overlay.")
        {
            return Ok(None);
        }
        let status = host::status(file)?;
        Ok((self.is_mapped(&status) && !supports_user_xattrs(&status)).then(|| file_key(&status)))
    }

    /// Whether the guest may use an extended attribute of this name.
    #[must_use]
    pub fn supports_xattr(&self, name: &[u8]) -> bool {
        self.host_xattr_name(name).is_ok()
    }

    /// Returns the name under which the host stores the guest's xattr `name`.
    fn host_xattr_name(&self, name: &[u8]) -> Result<Vec<u8>> {
        let is_privileged = name.starts_with(b"trusted.") || name.starts_with(b"security.");
        let is_users = name.starts_with(b"user.") && !name.starts_with(RESERVED);
        if is_users || matches!(name, ACCESS_ACL | DEFAULT_ACL) {
            Ok(name.into())
        } else if is_privileged && self.mapping.is_some() {
            Ok([RESERVED, name].concat())
        } else {
            Err(Errno::OPNOTSUPP)
        }
    }

    pub(crate) fn host_xattr(&self, file: &File, name: &[u8]) -> Result<Vec<u8>> {
        let get =
            |value: &mut Vec<u8>| getxattr(host::proc_path(file), name, spare_capacity(value));
        self.as_root(&[file], || read_with_retry(get))
    }

    pub(crate) fn set_host_xattr(
        &self,
        file: &File,
        name: &[u8],
        value: &[u8],
        flags: XattrFlags,
    ) -> Result<()> {
        self.check_writable(file)?;
        self.run_with_root_access(&[file], true, || {
            setxattr(host::proc_path(file), name, value, flags)
        })
    }

    pub(crate) fn remove_host_xattr(&self, file: &File, name: &[u8]) -> Result<()> {
        self.check_writable(file)?;
        self.run_with_root_access(&[file], true, || removexattr(host::proc_path(file), name))
    }
}

pub(crate) fn list_host_xattrs(file: &File) -> Result<Vec<Vec<u8>>> {
    let list = read_with_retry(|list| {
        host::or_by_path(flistxattr(file, spare_capacity(list)), || {
            listxattr(host::proc_path(file), spare_capacity(list))
        })
    })?;
    let names = list
        .split(|&byte| byte == 0)
        .filter(|name| !name.is_empty());
    Ok(names.map(Vec::from).collect())
}

/// Reads a value or a list of names. Tries a small buffer first, because the kernel allocates one
/// of the same size.
fn read_with_retry(call: impl Fn(&mut Vec<u8>) -> Result<usize>) -> Result<Vec<u8>> {
    let attempt = |capacity| {
        let mut value = Vec::with_capacity(capacity);
        call(&mut value).map(|_| value)
    };
    match attempt(256) {
        Err(Errno::RANGE) => attempt(XATTR_MAX),
        result => result,
    }
}
