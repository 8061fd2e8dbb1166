//! Serves a process's metrics to Prometheus.

use std::io::{Read, Write};
use std::thread;
use std::time::Duration;

use anyhow::Result;
use metrics_exporter_prometheus::PrometheusBuilder;
use tcp_mesh::{Acceptor, Port, Stream};

/// Installs the recorder, and answers every HTTP request with its metrics.
pub fn serve(port: Port) -> Result<()> {
    let metrics = PrometheusBuilder::new().install_recorder()?;
    let answer = |mut stream: Stream, page: String| {
        let head = "HTTP/1.0 200 OK\r\nContent-Type: text/plain; version=0.0.4\r\n";
        let response = format!("{head}Content-Length: {}\r\n\r\n{page}", page.len());
        stream.socket().set_nonblocking(false)?;
        stream
            .socket()
            .set_write_timeout(Some(Duration::from_secs(5)))?;
        stream.write_all(response.as_bytes())
    };
    thread::spawn(move || {
        let mut acceptor = Acceptor::new(port);
        loop {
            match acceptor.try_accept(|stream, (): &mut ()| stream.read(&mut [0; 4096])) {
                // An error affects only this request.
                Ok((stream, (), _)) => _ = answer(stream, metrics.render()),
                Err(_) => thread::sleep(Duration::from_millis(20)),
            }
            // This drains the histograms, which would grow without requests.
            metrics.run_upkeep();
        }
    });
    Ok(())
}
