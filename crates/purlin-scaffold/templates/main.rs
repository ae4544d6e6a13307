//! Starts a node, and serves the routes and the console.

use std::{error::Error, net::SocketAddr, process::ExitCode};

use purlin::{DevAuthority, Node, NodeBuilder, Sources};
use purlin_server::{Api, HttpConfig, Token};

const USAGE: &str = "\
usage: __PACKAGE__ [dev [NUMBER]]    a node for development, with its data in ./dev-data
       __PACKAGE__ run FILE          a node with the configuration in FILE
LISTEN sets the address of the routes, and LOG the level of the log.";

type Result<T> = std::result::Result<T, Box<dyn Error>>;

#[tokio::main]
async fn main() -> ExitCode {
    let level = __CRATE__::setting("LOG", "warn").parse().unwrap_or(tracing::Level::WARN);
    let log = tracing_subscriber::fmt().with_max_level(level).with_ansi(false);
    log.with_writer(std::io::stderr).init();
    let Err(error) = Box::pin(serve()).await else { return ExitCode::SUCCESS };
    eprintln!("{error}");
    ExitCode::FAILURE
}

async fn serve() -> Result<()> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let (builder, number, token) = match Vec::from_iter(arguments.iter().map(String::as_str))[..] {
        [] | ["dev"] => (for_development(1)?, 1, None),
        ["dev", number] => {
            let number = number.parse().ok().filter(|it| (1..=9).contains(it)).ok_or(USAGE)?;
            (for_development(number)?, number, None)
        }
        ["run", file] => for_production(file).map(|(builder, token)| (builder, 1, Some(token)))?,
        _ => return Err(USAGE.into()),
    };
    let listen = __CRATE__::setting("LISTEN", &format!("127.0.0.1:{}", 2999 + number));
    let listener = tokio::net::TcpListener::bind(&listen).await;
    let listener =
        listener.map_err(|why| format!("cannot listen on {listen}: {why}; set LISTEN"))?;
    let address = listener.local_addr()?;

    let node = builder.start().await?;
    // if leader
    __CRATE__::leader::offer(&node).await?;
    // end
    let http = token.into_iter().fold(HttpConfig::new(address), HttpConfig::with_token);
    let api = Api::new(node.clone(), http);
    let app = __CRATE__::routes(&node).await?.nest_service("/purlin", api.router());
    println!("serving at http://{address}, with the console at http://{address}/purlin/");

    let app = app.into_make_service_with_connect_info::<SocketAddr>();
    let server = axum::serve(listener, app).with_graceful_shutdown(node.stop_requested());
    node.serve_until_signal(server).await?;
    Ok(())
}

fn for_development(number: u16) -> Result<NodeBuilder> {
    let (name, authority) = (format!("n{number}"), DevAuthority::in_dir("dev-data/keys")?);
    let builder = Node::builder().name(&name).dev(&authority).data_dir(format!("dev-data/{name}"));
    // if cluster
    let first: SocketAddr = __CRATE__::setting("CLUSTER", "127.0.0.1:7500").parse()?;
    let builder =
        builder.bind(SocketAddr::new(first.ip(), first.port().saturating_add(number - 1)));
    let builder = builder.join((number > 1).then_some(first));
    // end
    // if raft
    let builder = builder.raft_voters(["n1"]);
    // end
    // if database
    // Without a database, the node stores jobs and events itself.
    let builder =
        std::env::var("DATABASE_URL").iter().fold(builder, |it, url| with_database(it, url));
    // end
    Ok(builder.cluster_name("__CLUSTER__-dev"))
}

fn for_production(file: &str) -> Result<(NodeBuilder, Token)> {
    let config = Sources::new().file(file).process_env().load()?;
    // Without a token, a proxy on this machine would open the console to all its clients.
    let token = Token::from_file(config.http.token_file.as_ref().ok_or("set http.token_file")?)?;
    let builder = Node::builder().config(&config);
    // if alone
    // The node contacts no other, so it needs no lasting certificate.
    let builder = builder.dev(&DevAuthority::new()?);
    // end
    // if database
    let builder =
        with_database(builder, &std::env::var("DATABASE_URL").or(Err("set DATABASE_URL"))?);
    // end
    Ok((builder, token))
}
// if database

fn with_database(builder: NodeBuilder, url: &str) -> NodeBuilder {
    builder.__DATABASE__()
}
// end
