//! Starts the program, and uses it over HTTP.

use std::{
    io::{BufRead as _, BufReader, Read as _, Write as _},
    net::TcpStream,
    process::{Child, Command, Stdio},
    time::Duration,
};

struct Service {
    process: Child,
    address: String,
    _folder: tempfile::TempDir,
}

impl Service {
    fn start(variables: &[(&str, &str)]) -> Self {
        let folder = tempfile::tempdir().unwrap();
        let mut command = Command::new(env!("CARGO_BIN_EXE___PACKAGE__"));
        command.current_dir(&folder).env("LISTEN", "127.0.0.1:0").env("CLUSTER", "127.0.0.1:0");
        let mut process =
            command.envs(variables.iter().copied()).stdout(Stdio::piped()).spawn().unwrap();
        let mut line = String::new();
        BufReader::new(process.stdout.as_mut().unwrap()).read_line(&mut line).unwrap();
        let address = line.split(['/', ',']).nth(2).unwrap_or_default().to_owned();
        Self { process, address, _folder: folder }
    }

    /// Returns the status and the body.
    fn request(&self, method: &str, path: &str, body: &str) -> (u16, String) {
        let (mut stream, mut reply) = (TcpStream::connect(&self.address).unwrap(), String::new());
        stream.set_read_timeout(Some(Duration::from_secs(60))).unwrap();
        let (host, length) = (&self.address, body.len());
        let head = format!("{method} {path} HTTP/1.0\r\nHost: {host}\r\nContent-Length: {length}");
        stream.write_all(format!("{head}\r\n\r\n{body}").as_bytes()).unwrap();
        stream.read_to_string(&mut reply).unwrap();
        (reply[9..12].parse().unwrap(), reply.split_once("\r\n\r\n").unwrap().1.to_owned())
    }
}

impl Drop for Service {
    fn drop(&mut self) {
        self.process.kill().and_then(|()| self.process.wait()).ok();
    }
}

fn reads_what_was_written(name: &str, value: &str) {
    let (service, key) = (Service::start(&[]), format!("/{name}/test-{}", std::process::id()));
    let mut last = None;
    for _ in 0..300 {
        // A new node refuses writes until its store has a leader.
        let written = service.request("POST", &key, value);
        if written.0 != 503 {
            assert_eq!(written.0, 200, "{}", written.1);
            return wait_for(&service, written.1.trim(), value);
        }
        last = Some(written);
        std::thread::sleep(Duration::from_millis(100));
    }
    panic!("the write is refused: {last:?}");
}

fn wait_for(service: &Service, path: &str, value: &str) {
    let arrives = (0..300).any(|_| {
        std::thread::sleep(Duration::from_millis(100));
        service.request("GET", path, "") == (200, value.to_owned())
    });
    assert!(arrives, "{path} is {:?}", service.request("GET", path, ""));
}

#[test]
fn the_console_is_served() {
    assert_eq!(Service::start(&[]).request("GET", "/purlin/v1/members", "").0, 200);
}
// if outside

/// The server accepts connections and never replies, as it does behind a partition.
fn fails_while_its_server_is_silent(name: &str, variable: &str, scheme: &str) {
    let server = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("{scheme}{}", server.local_addr().unwrap());
    let (status, body) =
        Service::start(&[(variable, &url)]).request("POST", &format!("/{name}/a"), "5");
    assert!(matches!(status, 503 | 504), "{status} {body}");
    assert!(body.contains(variable), "{body}");
}
// end
// if keys

fn accepts_one_of_concurrent_writes(name: &str) {
    let (service, key) = (Service::start(&[]), format!("/{name}/taken"));
    // A new node refuses writes until its store has a leader.
    let is_ready = (0..300).any(|_| {
        std::thread::sleep(Duration::from_millis(100));
        service.request("POST", &format!("/{name}/first"), "5").0 != 503
    });
    assert!(is_ready);
    let mut statuses = std::thread::scope(|scope| {
        let (service, key) = (&service, &key);
        let post = |value: &'static str| scope.spawn(move || service.request("POST", key, value).0);
        ["a", "b", "c", "d"].map(post).map(|it| it.join().unwrap())
    });
    statuses.sort_unstable();
    assert_eq!(statuses, [200, 409, 409, 409]);
}
// end
__TESTS__!();
