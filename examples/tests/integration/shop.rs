//! Runs the shop of the guide to tables.

#[tokio::test]
async fn the_shop_prints_what_the_guide_shows() {
    let mut program = tokio::process::Command::new(env!("CARGO_BIN_EXE_shop"));
    let output = program.kill_on_drop(true).output().await.unwrap();
    let out = String::from_utf8_lossy(&output.stdout);
    assert!(output.status.success(), "{out}{}", String::from_utf8_lossy(&output.stderr));
    let guide = include_str!("../../../docs/guide/tables.md");
    assert!(guide.contains(&format!("```text\n{out}```")), "the guide shows other output:\n{out}");
}
