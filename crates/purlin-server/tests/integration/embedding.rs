//! The API inside another program: mounted in its router, and beside its metrics recorder.

use std::{net::SocketAddr, process::Command};

use axum::{Router, routing::get};
use metrics_exporter_prometheus::PrometheusBuilder;
use purlin::{DevAuthority, Node};
use purlin_server::{Api, HttpConfig, Token};
use tokio::{net::TcpListener, task::block_in_place};

use crate::{
    cluster::{TOKEN, TestCluster},
    console::browser,
};

/// Serves a service with the API below `/tenants/{tenant}/purlin`. Returns the API and its URL.
async fn mount(cluster: &TestCluster, with_connect_info: bool) -> (Api, String) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let addr = listener.local_addr().unwrap();
    let config = HttpConfig::new(addr).with_token(Token::new(TOKEN).unwrap());
    let api = Api::new(cluster.node(0).clone(), config);
    let app = Router::new()
        .route("/", get(async || "shop"))
        .nest_service("/tenants/{tenant}/purlin", api.router());
    tokio::spawn(async move {
        if with_connect_info {
            axum::serve(listener, app.into_make_service_with_connect_info::<SocketAddr>()).await
        } else {
            axum::serve(listener, app).await
        }
    });
    (api, format!("http://{addr}/tenants/7/purlin"))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_mounted_api_needs_the_token_unless_the_client_is_known_to_be_local() {
    let cluster = TestCluster::start(1).await;
    for (with_connect_info, status) in [(false, 401), (true, 200)] {
        let (_, url) = mount(&cluster, with_connect_info).await;
        let ping = || cluster.http.get(format!("{url}/v1/ping/n1"));
        assert_eq!(ping().send().await.unwrap().status(), status);
        assert_eq!(ping().bearer_auth(TOKEN).send().await.unwrap().status(), 200);
    }
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn shutting_down_a_mounted_api_ends_its_streams() {
    let cluster = TestCluster::start(1).await;
    let (api, url) = mount(&cluster, true).await;
    let stream = cluster.http.get(format!("{url}/v1/events")).send().await.unwrap();
    api.shutdown();
    assert!(stream.text().await.unwrap().contains(r#""reason":"shutdown""#));
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_mounted_api_ends_its_streams_when_the_node_stops() {
    let cluster = TestCluster::start(1).await;
    let (_api, url) = mount(&cluster, true).await;
    let stream = cluster.http.get(format!("{url}/v1/events")).send().await.unwrap();
    cluster.node(0).drain(None).await;
    assert!(stream.text().await.unwrap().contains(r#""reason":"shutdown""#));
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_console_works_below_a_path_prefix() {
    let Some(browser) = browser() else { return };
    let cluster = TestCluster::start(1).await;
    let (_, url) = mount(&cluster, false).await;
    block_in_place(|| {
        for slash in ["", "/"] {
            let page = browser.open(&format!("{url}{slash}#token={TOKEN}"));
            page.wait_for_text("#members", "n1");
            for (name, note) in [("state", "keys"), ("caches", "caches"), ("flags", "flags")] {
                page.click(&format!("#nav-{name}"));
                page.wait_for_text(&format!("#{note}-note"), "live");
            }
            assert_eq!(page.errors(), Vec::<String>::new());
        }
    });
    cluster.stop().await;
}

/// The recorder is global, so this test runs itself again in a new process.
#[tokio::test]
async fn the_server_leaves_the_recorder_to_a_program_that_wants_its_own() {
    const NAME: &str = "embedding::the_server_leaves_the_recorder_to_a_program_that_wants_its_own";
    const IS_CHILD: &str = "RECORDER_TEST_CHILD";
    if std::env::var_os(IS_CHILD).is_none() {
        let mut child = Command::new(std::env::current_exe().unwrap());
        let output = child.args(["--exact", NAME]).env(IS_CHILD, "1").output().unwrap();
        assert!(String::from_utf8_lossy(&output.stdout).contains("1 passed"), "{output:?}");
        return;
    }
    let node = Node::builder().name("n1").dev(&DevAuthority::new().unwrap()).start().await.unwrap();
    let config = HttpConfig::new("127.0.0.1:0".parse().unwrap());
    let bound = purlin_server::bind(config.clone()).await.unwrap();
    let opted_out = bound.install_recorder(false).serve(node.clone());

    let recorder = PrometheusBuilder::new().build_recorder();
    let own = recorder.handle();
    metrics::set_global_recorder(recorder).unwrap();
    let with_defaults = purlin_server::serve(node, config).await.unwrap();

    let http = reqwest::Client::builder().no_proxy().build().unwrap();
    for server in [opted_out, with_defaults] {
        let url = format!("http://{}/metrics", server.local_addr());
        assert_eq!(http.get(url).send().await.unwrap().status(), 501);
    }
    assert!(own.render().contains("# HELP purlin_server_requests_total"));
}
