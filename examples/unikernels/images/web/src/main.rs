//! Serves the files of the shfs volume on the machine's first disk, on port 80.
#![no_std]
#![no_main]

extern crate alloc;

mod clients;
mod files;

use alloc::sync::Arc;
use alloc::vec::Vec;

use clients::{Client, Clients};
use example_unikernels_services::http::{Request, Status, refuse};
use files::{File, Files, PIECE, buffer};
use unikernel::heap::Pools;
use unikernel::io::{Read, Write};
use unikernel::net::{self, TcpListener};
use unikernel::sync::Mutex;
use unikernel::thread::Builder;
use unikernel::{ExitCode, command_line, println};

#[global_allocator]
static HEAP: Pools = Pools::new();

unikernel::image!(main);

fn main() -> ExitCode {
    let option = command_line()
        .split_whitespace()
        .find_map(|word| word.strip_prefix("cache="));
    let cached = option.and_then(|bytes| bytes.parse().ok());
    let files = match Files::open(cached.unwrap_or(CACHE)) {
        Ok(files) => Arc::new(Mutex::new(files)),
        Err(error) => {
            println!("web: {error}");
            return ExitCode::FAILURE;
        }
    };
    serve(&files).into()
}

fn serve(files: &Arc<Mutex<Files>>) -> Result<(), net::Error> {
    let listener = TcpListener::bind("0.0.0.0:80")?;
    println!("ready on {}:80", net::address()?);
    let clients = Arc::new(Mutex::new(Clients::default()));
    for stream in listener.incoming() {
        let mut stream = stream?;
        // Keep enough memory free for the reserve and for the file cache's unused capacity.
        let has_room = || HEAP.free() >= RESERVE + files.lock().unwrap().room();
        if !Clients::make_room(&clients, has_room) {
            let mut output = Vec::new();
            refuse(&mut output, Status::Busy);
            let _ = stream.write_all(&output);
            continue;
        }
        let client = Arc::new(Client::new(stream));
        clients.lock().unwrap().add(&client);
        let (ours, files) = (Arc::clone(&clients), Arc::clone(files));
        // If there is no memory for a thread, drop the connection.
        let _ = Builder::new().try_spawn(move || {
            // An I/O error only ends this connection.
            let _ = serve_client(&client, &files);
            ours.lock().unwrap().remove(&client);
        });
        clients.lock().unwrap().forget_gone();
    }
    Ok(())
}

fn serve_client(client: &Client, files: &Mutex<Files>) -> Result<(), net::Error> {
    let mut stream = &client.stream;
    let mut input = Vec::new();
    let mut output = Vec::new();
    loop {
        let end = input.len();
        if input.try_reserve(READ).is_err() {
            refuse(&mut output, Status::Busy);
            return stream.write_all(&output);
        }
        input.resize(end + READ, 0);
        // An idle connection may be closed to admit a new one.
        client.set_idle(end == 0);
        let count = stream.read(&mut input[end..])?;
        client.set_idle(false);
        input.truncate(end + count);
        if count == 0 {
            return Ok(());
        }
        let mut at = 0;
        output.clear();
        let goes_on = loop {
            match Request::parse(&input[at..]) {
                Ok(None) => break true,
                Ok(Some((request, length))) => {
                    at += length;
                    respond(client, &mut output, &request, files)?;
                    if !request.stays {
                        break false;
                    }
                }
                Err(status) => {
                    refuse(&mut output, status);
                    break false;
                }
            }
        };
        stream.write_all(&output)?;
        if !goes_on {
            return Ok(());
        }
        input.drain(..at);
    }
}

/// Responds to a request. Short responses are batched in `output`.
fn respond(
    client: &Client,
    output: &mut Vec<u8>,
    request: &Request,
    files: &Mutex<Files>,
) -> Result<(), net::Error> {
    let found = files.lock().unwrap().get(&request.name);
    match found {
        Ok(Some(file)) if request.known.as_deref() == Some(&*file.tag) => {
            request.answer(output, Status::NotModified, 0, &file.tag);
        }
        Ok(Some(file)) if request.is_head => {
            request.answer(output, Status::Ok, file.length, &file.tag);
        }
        Ok(Some(file)) => return send_file(client, output, request, &file, files),
        Ok(None) => {
            let below = files.lock().unwrap().get(&request.page_below());
            let status = match below {
                Ok(Some(_)) => Status::Moved,
                _ => Status::NotFound,
            };
            request.answer(output, status, 0, "");
        }
        Err(error) => respond_with_error(output, request, &error),
    }
    Ok(())
}

fn send_file(
    client: &Client,
    output: &mut Vec<u8>,
    request: &Request,
    file: &File,
    files: &Mutex<Files>,
) -> Result<(), net::Error> {
    let mut stream = &client.stream;
    if let Some(contents) = &file.contents {
        request.answer(output, Status::Ok, file.length, &file.tag);
        if output.len() + contents.len() <= BATCH_BYTES {
            output.extend(contents);
            return Ok(());
        }
        stream.write_all(output)?;
        output.clear();
        return stream.write_all(contents);
    }
    let mut piece = match buffer(PIECE) {
        Ok(piece) => piece,
        Err(error) => {
            respond_with_error(output, request, &error);
            return Ok(());
        }
    };
    request.answer(output, Status::Ok, file.length, &file.tag);
    stream.write_all(output)?;
    output.clear();
    for at in (0..file.length).step_by(PIECE) {
        let read = files.lock().unwrap().read(file, at, &mut piece);
        if let Err(error) = read {
            println!("{}: {error}", request.name);
            // Abort the connection. Content-Length was already sent, so the client detects the
            // truncation.
            return client.stream.abort();
        }
        stream.write_all(&piece)?;
    }
    Ok(())
}

fn respond_with_error(output: &mut Vec<u8>, request: &Request, error: &files::Error) {
    let status = match error {
        files::Error::Memory => Status::Busy,
        error => {
            println!("{}: {error}", request.name);
            Status::Failed
        }
    };
    request.answer(output, status, 0, "");
}

/// The file cache's size in bytes, unless the command line has `cache=`.
const CACHE: usize = 2 << 20;
/// Heap bytes that must stay free for existing connections when a new one is accepted.
const RESERVE: usize = 768 << 10;
/// The size of the request buffer in bytes.
const READ: usize = 2048;
/// Size in bytes of a batch of responses.
const BATCH_BYTES: usize = 8 << 10;
