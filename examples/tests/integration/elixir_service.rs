//! Elixir calls the service of the guide.

use std::{fs, process::Command};

use purlin_testkit::TestErlang;

struct Running(std::process::Child);

impl Drop for Running {
    fn drop(&mut self) {
        drop((self.0.kill(), self.0.wait()));
    }
}

#[test]
fn elixir_reserves_an_item() {
    let Some(erlang) = TestErlang::start() else { return };
    let beam = format!(
        "name = 'purlin@127.0.0.1'\ncookie_file = 'cookie'\nepmd_port = {}",
        erlang.epmd_port()
    );
    let config = format!("[node]\nname = 'n1'\n[cluster]\nbind = '127.0.0.1:0'\n[beam]\n{beam}");
    fs::write(erlang.dir().join("purlin.toml"), config).unwrap();
    let _service = Running(
        Command::new(env!("CARGO_BIN_EXE_elixir_service"))
            .current_dir(erlang.dir())
            .spawn()
            .unwrap(),
    );
    let mut app = erlang.node("app", "");
    app.until(
        r#"stock = {Shop.Stock, :"purlin@127.0.0.1"}; GenServer.call(stock, :items)"#,
        r#"%{"tea" => 10}"#,
    );
    app.check(r#"GenServer.call(stock, {:reserve, "tea", 2})"#, "{:ok, 8}");
}
