//! Parses the network options `-netdev`, `-nic` and `-net`. The default is one NIC with user
//! networking.

use std::net::{Ipv4Addr, SocketAddrV4};

use anyhow::{Context, Result, bail};
use linux_guests::Net;
use machine::network::UserAddresses;

use super::Parser;
use crate::netdev::SocketNetdev;
use crate::properties::Properties;

/// The network options seen so far.
#[derive(Default)]
pub(super) struct Network {
    /// Any network option disables the default network.
    is_configured: bool,
    adapter: Option<Net>,
    mac: Option<[u8; 6]>,
    outbound: bool,
    forwards: Vec<(u16, u16)>,
    tap: Option<String>,
    addresses: Option<UserAddresses>,
}

impl Parser {
    pub(super) fn parse_network_option(
        &mut self,
        option: &str,
        properties: &Properties,
    ) -> Result<()> {
        match &*properties.first {
            "none" | "nic" => {}
            "user" => self.parse_user_network(properties)?,
            "stream" => self.vm.qemu.netdev = Some(SocketNetdev::from_stream(properties)?),
            "socket" => self.vm.qemu.netdev = Some(SocketNetdev::from_socket(properties)?),
            "tap" => self.network.tap = Some(parse_tap_name(properties)?),
            _ => bail!("unsupported network backend: use user, stream, socket, tap or none"),
        }
        self.network.is_configured = true;
        // `-net nic` and `-nic` create the NIC; `-netdev` needs a `-device`.
        if properties.first == "nic" || option == "nic" && properties.first != "none" {
            let mac = properties.get("mac").or_else(|| properties.get("macaddr"));
            self.add_nic(properties.get("model").unwrap_or("e1000"), mac)?;
        }
        Ok(())
    }

    fn parse_user_network(&mut self, properties: &Properties) -> Result<()> {
        for rule in properties.text_values("hostfwd") {
            self.network.forwards.push(parse_hostfwd(rule)?);
        }
        for rule in properties.text_values("guestfwd") {
            match parse_guestfwd(rule) {
                Some(service) => self.vm.qemu.services.push(service),
                None => self.vm.notes.push(format!(
                    "guestfwd={rule} is left out: only tcp:ADDRESS:PORT-cmd:COMMAND is supported"
                )),
            }
        }
        self.network.outbound = !properties.is_on("restrict", false);
        if !properties.is_on("ipv4", true) {
            bail!("ipv4=off: IPv6 is not supported, so IPv4 is required");
        }
        if let Some(name) = ["tftp", "bootfile", "smb"]
            .into_iter()
            .find(|name| properties.get(name).is_some())
        {
            let note = format!("the guest's network has no {name}=");
            self.vm.notes.push(note);
        }
        let addresses = match properties.get("net") {
            Some(network) => parse_subnet(network).context("net")?,
            None => default_addresses(),
        };
        self.network.addresses = Some(with_overrides(addresses, properties)?);
        Ok(())
    }

    /// Adds the guest's only NIC.
    pub(super) fn add_nic(&mut self, model: &str, mac: Option<&str>) -> Result<()> {
        let adapter = match model {
            "e1000" | "e1000-82540em" => Net::E1000,
            "virtio" | "virtio-net" | "virtio-net-pci" | "virtio-net-pci-non-transitional" => {
                Net::Virtio
            }
            other => bail!("NIC model {other} is not supported: use e1000 or virtio-net-pci"),
        };
        if self.network.adapter.replace(adapter).is_some() {
            bail!("only one NIC is supported: remove the others");
        }
        self.network.mac = mac.map(parse_mac).transpose()?;
        Ok(())
    }

    /// Applies the collected options, or else QEMU's defaults.
    pub(super) fn finish_network(&mut self) {
        let network = std::mem::take(&mut self.network);
        let is_default = !network.is_configured && !self.has_no_defaults;
        let default_nic = is_default.then_some(Net::E1000);
        let adapter = network.adapter.or(default_nic);
        let qemu = &mut self.vm.qemu;
        qemu.mac = network.mac;
        qemu.addresses = network.addresses.unwrap_or_else(default_addresses);
        if adapter.is_some() {
            self.vm.nic = adapter;
            self.vm.tap = network.tap;
            self.vm.outbound = network.outbound || is_default;
            self.vm.forwards = network.forwards;
        }
    }
}

/// Parses a `guestfwd` rule such as `tcp:10.0.2.100:445-cmd:COMMAND` into an address and a command.
fn parse_guestfwd(rule: &str) -> Option<(SocketAddrV4, String)> {
    let (at, command) = rule.strip_prefix("tcp:")?.split_once("-cmd:")?;
    Some((at.parse().ok()?, command.to_owned()))
}

/// Returns the interface name from the properties of a tap backend. The interface must already be
/// set up, because scripts are not supported.
fn parse_tap_name(properties: &Properties) -> Result<String> {
    if properties
        .get("script")
        .is_some_and(|script| !matches!(script, "no" | ""))
    {
        bail!("scripts are not supported: set the device up first, and write script=no");
    }
    let name = properties.get("ifname").context("it needs an ifname")?;
    Ok(name.to_owned())
}

/// QEMU's default addresses.
fn default_addresses() -> UserAddresses {
    let addresses = UserAddresses::default();
    UserAddresses::of_network(addresses.router(), addresses.prefix()).unwrap_or(addresses)
}

/// Parses `10.0.0.0/8`, `10.0.0.0/255.0.0.0`, or an address with an implied prefix length.
fn parse_subnet(text: &str) -> Result<UserAddresses> {
    let (address, length) = text.split_once('/').unwrap_or((text, ""));
    let address: Ipv4Addr = address.parse()?;
    let prefix = match length {
        "" => implied_prefix(address),
        mask if mask.contains('.') => {
            let mask = u32::from(mask.parse::<Ipv4Addr>()?);
            if mask.leading_ones() + mask.trailing_zeros() != u32::BITS {
                bail!("{length} is not a netmask");
            }
            u8::try_from(mask.leading_ones())?
        }
        number => number.parse()?,
    };
    Ok(UserAddresses::of_network(address, prefix)?)
}

/// Returns the prefix length that slirp assumes for an address without one. It is the length of the
/// private range that contains the address, or else that of the address class.
fn implied_prefix(address: Ipv4Addr) -> u8 {
    match address.octets() {
        [0..=127, ..] => 8,
        [172, 16..=31, ..] => 12,
        [198, 18..=19, ..] => 15,
        [128..=191, ..] | [192, 168, ..] => 16,
        [192..=223, ..] => 24,
        _ => 28,
    }
}

/// Applies `dhcpstart=`, `host=` and `dns=`. Each may omit the network part, as in `0.0.0.9`.
fn with_overrides(mut addresses: UserAddresses, properties: &Properties) -> Result<UserAddresses> {
    let hosts = u32::MAX >> addresses.prefix();
    let network = u32::from(addresses.router()) & !hosts;
    let named = |name: &'static str| -> Result<Option<Ipv4Addr>> {
        let Some(text) = properties.get(name) else {
            return Ok(None);
        };
        let address = u32::from(text.parse::<Ipv4Addr>().context(name)?);
        let is_short = address & !hosts == 0;
        let whole = if is_short { network | address } else { address };
        Ok(Some(whole.into()))
    };
    if let Some(guest) = named("dhcpstart")? {
        addresses = addresses.with_guest(guest).context("dhcpstart")?;
    }
    if let Some(router) = named("host")? {
        addresses = addresses.with_router(router).context("host")?;
    }
    if let Some(names) = named("dns")? {
        addresses = addresses.with_names(names).context("dns")?;
    }
    Ok(addresses)
}

/// Parses a MAC address such as `52:54:00:12:34:56`.
fn parse_mac(text: &str) -> Result<[u8; 6]> {
    let parts = text
        .split([':', '-'])
        .map(|part| u8::from_str_radix(part, 16));
    let parts: Result<Vec<u8>, _> = parts.collect();
    let address = parts.ok().and_then(|parts| <[u8; 6]>::try_from(parts).ok());
    let address = address
        .with_context(|| format!("mac={text}: it must be six bytes, such as 52:54:00:12:34:56"))?;
    if address[0] & 1 == 1 {
        bail!("mac={text}: this is a multicast address: make its first byte even");
    }
    Ok(address)
}

/// Parses `tcp:127.0.0.1:2222-:22` into a host port and a guest port.
fn parse_hostfwd(rule: &str) -> Result<(u16, u16)> {
    let ports = rule.split_once('-').and_then(|(from, to)| {
        let from = from.strip_prefix("tcp:").or_else(|| from.strip_prefix(':'));
        let ((address, from), (_, to)) = (from?.rsplit_once(':')?, to.rsplit_once(':')?);
        let is_loopback = matches!(address, "" | "localhost") || address.starts_with("127.");
        is_loopback.then_some((from.trim().parse().ok()?, to.trim().parse().ok()?))
    });
    ports.with_context(|| {
        format!("hostfwd={rule}: expected tcp::PORT-:PORT, with at most a loopback address")
    })
}
