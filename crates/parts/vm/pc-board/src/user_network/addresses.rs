//! Address assignment for user networking.

use std::net::Ipv4Addr;

use super::router::{GUEST, PREFIX, ROUTER};

/// The addresses of a network with one guest. [`Default`] is 10.0.2.0/24 with the router and name
/// server at 10.0.2.2 and the guest at 10.0.2.15.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct UserAddresses {
    prefix: u8,
    pub(super) router: Ipv4Addr,
    pub(super) guest: Ipv4Addr,
    pub(super) names: Ipv4Addr,
}

/// An invalid address configuration.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum AddressError {
    /// The prefix length is outside 1 to 29. The subnet must hold three hosts.
    #[error("invalid prefix length {0}: use 1 to 29")]
    Prefix(u8),
    /// An address outside the network.
    #[error("{0} is not an address for a host of the network")]
    Outside(Ipv4Addr),
    /// Two hosts have the same address.
    #[error("two hosts have the address {0}")]
    Twice(Ipv4Addr),
}

impl Default for UserAddresses {
    fn default() -> Self {
        Self {
            prefix: PREFIX,
            router: ROUTER,
            guest: GUEST,
            names: ROUTER,
        }
    }
}

impl UserAddresses {
    /// Uses QEMU's default host numbers in the subnet of `address`: 2 for the router, 3 for the DNS
    /// server and 15 for the guest.
    ///
    /// # Errors
    ///
    /// If the subnet cannot hold them.
    pub fn of_network(address: Ipv4Addr, prefix: u8) -> Result<Self, AddressError> {
        if !(1..=29).contains(&prefix) {
            return Err(AddressError::Prefix(prefix));
        }
        let hosts = u32::MAX >> prefix;
        let at = |host: u32| Ipv4Addr::from(u32::from(address) & !hosts | host & hosts);
        let own = Self {
            prefix,
            router: at(0x0202),
            guest: at(0x020f),
            names: at(0x0203),
        };
        own.validated()
    }

    /// Sets the router's address, which also represents the host.
    ///
    /// # Errors
    ///
    /// If the address is outside the subnet or already in use.
    pub fn with_router(self, router: Ipv4Addr) -> Result<Self, AddressError> {
        Self { router, ..self }.validated()
    }

    /// Sets the guest's address.
    ///
    /// # Errors
    ///
    /// Fails for the same reasons as [`with_router`](Self::with_router).
    pub fn with_guest(self, guest: Ipv4Addr) -> Result<Self, AddressError> {
        Self { guest, ..self }.validated()
    }

    /// Sets the DNS server's address.
    ///
    /// # Errors
    ///
    /// Fails for the same reasons as [`with_router`](Self::with_router).
    pub fn with_names(self, names: Ipv4Addr) -> Result<Self, AddressError> {
        Self { names, ..self }.validated()
    }

    /// The router's address, which also represents the host.
    #[must_use]
    pub fn router(&self) -> Ipv4Addr {
        self.router
    }

    /// The address that DHCP assigns to the guest.
    #[must_use]
    pub fn guest(&self) -> Ipv4Addr {
        self.guest
    }

    /// The name server that DHCP gives the guest.
    #[must_use]
    pub fn names(&self) -> Ipv4Addr {
        self.names
    }

    /// The subnet's prefix length.
    #[must_use]
    pub fn prefix(&self) -> u8 {
        self.prefix
    }

    pub(super) fn mask(&self) -> Ipv4Addr {
        Ipv4Addr::from(!(u32::MAX >> self.prefix))
    }

    fn validated(self) -> Result<Self, AddressError> {
        let hosts = u32::MAX >> self.prefix;
        let network = u32::from(self.router) & !hosts;
        for address in [self.router, self.guest, self.names] {
            let host = u32::from(address) & hosts;
            let is_inside = u32::from(address) & !hosts == network;
            if !is_inside || host == 0 || host == hosts {
                return Err(AddressError::Outside(address));
            }
        }
        if self.guest == self.router || self.guest == self.names {
            return Err(AddressError::Twice(self.guest));
        }
        Ok(self)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_match_qemu_defaults() {
        let own = UserAddresses::of_network([10, 0, 2, 0].into(), 24).unwrap();
        assert_eq!(own.names(), Ipv4Addr::new(10, 0, 2, 3));
        let others = (own.router(), own.guest());
        let usual = UserAddresses::default();
        assert_eq!(others, (usual.router(), usual.guest()));
        let wide = UserAddresses::of_network([10, 1, 0, 0].into(), 8).unwrap();
        assert_eq!(wide.guest(), Ipv4Addr::new(10, 0, 2, 15));
        assert_eq!(wide.mask(), Ipv4Addr::new(255, 0, 0, 0));
    }

    #[test]
    fn invalid_addresses_are_rejected() {
        let own = UserAddresses::default();
        let of = |prefix| UserAddresses::of_network([10, 0, 2, 0].into(), prefix);
        assert_eq!(of(30), Err(AddressError::Prefix(30)));
        assert_eq!(of(0), Err(AddressError::Prefix(0)));
        let elsewhere = Ipv4Addr::new(10, 0, 3, 1);
        assert_eq!(
            own.with_names(elsewhere),
            Err(AddressError::Outside(elsewhere))
        );
        assert_eq!(
            own.with_guest(own.router()),
            Err(AddressError::Twice(own.router()))
        );
        let everybody = Ipv4Addr::new(10, 0, 2, 255);
        assert!(own.with_guest(everybody).is_err());
    }
}
