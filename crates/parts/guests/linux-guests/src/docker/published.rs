//! Forwards the ports that containers publish. Each is forwarded from the same address and port on
//! the host's loopback interface.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, ErrorKind, Read};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::Arc;

use parking_lot::{Mutex, MutexGuard};
use serde::Deserialize;

use super::api::Api;
use super::guest;
use crate::limits;

/// Keeps the host's ports in step with the running containers.
#[derive(Debug)]
pub(super) struct PublishedPorts {
    api: Api,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    /// The forwarded ports, each with the PID of its guest proxy, if any.
    open: BTreeMap<Binding, Option<u32>>,
    /// Containers that were killed because a host port could not be bound, each with the error.
    refused: Vec<(Container, String)>,
}

/// An entry of `GET /containers/json`.
#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Container {
    id: String,
    names: Option<Vec<String>>,
    ports: Option<Vec<Port>>,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Port {
    #[serde(rename = "IP")]
    ip: Option<String>,
    public_port: Option<u16>,
    r#type: String,
}

/// A published port on the host.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Binding {
    address: SocketAddr,
    /// Whether a proxy is needed in the guest. Forwarded connections arrive at the guest's
    /// 127.0.0.1, but the port is published on another address.
    needs_proxy: bool,
    /// Whether a failure to bind may be ignored. Docker adds `::` by itself, even if the host has
    /// no IPv6.
    is_optional: bool,
}

impl Container {
    fn tcp_addresses(&self) -> impl Iterator<Item = SocketAddr> {
        let ports = self.ports.iter().flatten();
        let tcp = ports.filter(|port| port.r#type == "tcp");
        tcp.filter_map(|port| {
            let ip = port.ip.as_ref().and_then(|ip| ip.parse().ok());
            Some(SocketAddr::new(
                ip.unwrap_or_else(|| Ipv4Addr::UNSPECIFIED.into()),
                port.public_port?,
            ))
        })
    }

    fn bindings(&self) -> impl Iterator<Item = Binding> {
        let addresses: BTreeSet<_> = self.tcp_addresses().collect();
        self.tcp_addresses().filter_map(move |published| {
            let port = published.port();
            let (ip, needs_proxy) = match published.ip() {
                IpAddr::V4(Ipv4Addr::UNSPECIFIED | Ipv4Addr::LOCALHOST) => {
                    (Ipv4Addr::LOCALHOST.into(), false)
                }
                IpAddr::V6(Ipv6Addr::UNSPECIFIED) => {
                    let has_ipv4 = addresses.contains(&(Ipv4Addr::UNSPECIFIED, port).into());
                    (Ipv6Addr::LOCALHOST.into(), !has_ipv4)
                }
                ip if ip.is_loopback() => (ip, true),
                // Skip addresses that exist only in the guest, such as that of a bridge.
                _ => return None,
            };
            Some(Binding {
                address: SocketAddr::new(ip, port),
                needs_proxy,
                is_optional: published.ip() == Ipv6Addr::UNSPECIFIED,
            })
        })
    }

    /// Whether `name` is this container's name or a prefix of its ID.
    fn matches_name_or_id(&self, name: &str) -> bool {
        let mut names = self.names.iter().flatten();
        self.id.starts_with(name) || names.any(|own| own.trim_start_matches('/') == name)
    }
}

impl PublishedPorts {
    pub(super) fn new(api: Api) -> Self {
        let state = Mutex::default();
        Self { api, state }
    }

    /// Watches Docker's event stream for containers that start or stop without a request through
    /// the host's socket.
    pub(super) fn follow_events(self: &Arc<Self>) -> io::Result<()> {
        let mut events = self.api.send("GET", EVENTS)?;
        // Wait for the response header, after which no event can be missed.
        let mut buffer = vec![0; 64 << 10];
        let _ = events.read(&mut buffer)?;
        self.update();
        let published = Arc::clone(self);
        limits::spawn(move || {
            while events.read(&mut buffer).is_ok_and(|count| count > 0) {
                published.update();
            }
        })?;
        Ok(())
    }

    /// Whether any port is forwarded.
    pub(super) fn has_ports(&self) -> bool {
        !self.state().open.is_empty()
    }

    /// Takes the bind error for which the named container was killed, if any.
    pub(super) fn take_refusal(&self, name: &str) -> Option<String> {
        let refused = &mut self.state().refused;
        let found = refused
            .iter()
            .position(|(one, _)| one.matches_name_or_id(name))?;
        Some(refused.remove(found).1)
    }

    /// Opens and closes host ports to match the running containers. A container whose port is
    /// already in use is killed, because its clients would reach another program.
    pub(super) fn update(&self) {
        let mut state = self.state();
        // A daemon that is stopping does not answer.
        let Ok(list) = self.api.request("GET", "/containers/json") else {
            return;
        };
        let containers: Vec<Container> = match serde_json::from_str(&list) {
            Ok(containers) => containers,
            Err(error) => return log::warn!("docker: its list of containers: {error}"),
        };
        let wanted: BTreeSet<_> = containers.iter().flat_map(Container::bindings).collect();
        state.open.retain(|binding, proxy| {
            let is_wanted = wanted.contains(binding);
            if !is_wanted {
                let _ = self.api.ports.close_at(binding.address);
                self.stop_proxy(*proxy);
            }
            is_wanted
        });
        for container in containers {
            if let Err(reason) = self.open_ports(&container, &mut state.open) {
                log::warn!("docker: killed {}: {reason}", container.id);
                let kill = format!("/containers/{}/kill", container.id);
                let _ = self.api.request("POST", &kill);
                state.refused.retain(|(other, _)| other.id != container.id);
                state.refused.insert(0, (container, reason));
                state.refused.truncate(REFUSED_MAX);
            }
        }
    }

    fn open_ports(
        &self,
        container: &Container,
        open: &mut BTreeMap<Binding, Option<u32>>,
    ) -> Result<(), String> {
        for binding in container.bindings() {
            if open.contains_key(&binding) {
                continue;
            }
            let proxy = match self.forward(binding) {
                Ok(proxy) => proxy,
                Err(error) if binding.is_optional && error.kind() != ErrorKind::AddrInUse => None,
                Err(error) => return Err(format_bind_error(binding.address, &error)),
            };
            open.insert(binding, proxy);
        }
        Ok(())
    }

    /// Opens the host's port; returns the process ID of its proxy.
    fn forward(&self, binding: Binding) -> io::Result<Option<u32>> {
        let address = binding.address;
        let proxy = binding.needs_proxy.then(|| self.start_proxy(address));
        let (process, port) = proxy.transpose()?.unzip();
        let forwarded = self
            .api
            .ports
            .forward_at(address, port.unwrap_or_else(|| address.port()));
        forwarded.inspect_err(|_| self.stop_proxy(process))?;
        Ok(process)
    }

    fn start_proxy(&self, to: SocketAddr) -> io::Result<(u32, u16)> {
        let script = format!("start_proxy '{to}'");
        let printed = guest::run_script(&self.api.ports, "start a proxy", &script);
        let printed = printed.map_err(io::Error::other)?;
        let words = printed.trim().split_once(' ');
        let proxy = words.and_then(|(id, port)| id.parse().ok().zip(port.parse().ok()));
        proxy.ok_or_else(|| io::Error::other(format!("cannot start a proxy: {printed}")))
    }

    fn stop_proxy(&self, process: Option<u32>) {
        if let Some(id) = process {
            let _ = guest::run_script(&self.api.ports, "stop a proxy", &format!("kill {id}"));
        }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }
}

/// Formats a bind failure in Docker's wording, which some clients match.
fn format_bind_error(address: SocketAddr, error: &io::Error) -> String {
    let reason = match error.kind() {
        ErrorKind::AddrInUse => "port is already allocated on the host".to_owned(),
        ErrorKind::PermissionDenied => "it needs root on the host; use one above 1023".to_owned(),
        _ => error.to_string(),
    };
    format!("Bind for {address} failed: {reason}")
}

/// The events endpoint, with the filter `{"event":["start","die"]}`.
const EVENTS: &str = "/events?filters=%7B%22event%22%3A%5B%22start%22%2C%22die%22%5D%7D";
const REFUSED_MAX: usize = 256;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_published_tcp_ports_are_forwarded() {
        let list = r#"[{"Id":"8dfafdbc","Names":["/web"],"Ports":[
            {"IP":"0.0.0.0","PrivatePort":80,"PublicPort":8080,"Type":"tcp"},
            {"IP":"::","PrivatePort":80,"PublicPort":8080,"Type":"tcp"},
            {"IP":"127.0.0.2","PrivatePort":80,"PublicPort":81,"Type":"tcp"},
            {"IP":"172.17.0.1","PrivatePort":80,"PublicPort":82,"Type":"tcp"},
            {"PrivatePort":53,"PublicPort":5353,"Type":"udp"},{"PrivatePort":443,"Type":"tcp"}]},
            {"Id":"9cd87474","Names":null,"Ports":null}]"#;
        let containers: Vec<Container> = serde_json::from_str(list).unwrap();
        let bindings = containers.iter().flat_map(Container::bindings);
        let bindings: Vec<_> = bindings
            .map(|one| format!("{} {}", one.address, one.needs_proxy))
            .collect();
        assert_eq!(
            bindings,
            [
                "127.0.0.1:8080 false",
                "[::1]:8080 false",
                "127.0.0.2:81 true"
            ]
        );
        assert!(containers[0].matches_name_or_id("web") && containers[0].matches_name_or_id("8df"));
        assert!(
            !containers[0].matches_name_or_id("we") && !containers[1].matches_name_or_id("web")
        );
    }
}
