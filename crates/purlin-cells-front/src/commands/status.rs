//! `purlin cells ls`.

use purlin_api::cells::{CellReport, ExportReport, GetStatus, ImportReport};
use purlin_command::{
    Client, CommandResult, Output, Tone,
    listing::Row,
    output::{human_bytes, human_micros, table},
};

use super::WITHIN;

pub(super) async fn ls(client: &Client, output: &mut Output) -> CommandResult {
    let status = client.call_within(GetStatus::new(), (), WITHIN).await?;
    if output.is_json() {
        return output.json(&status);
    }
    let rows: Vec<_> = status.cells.iter().map(|cell| cell_row(cell, &status.cell)).collect();
    table(&["CELL", "REGION", "STATE", "ROUND TRIP", "TENANTS", "LAG", "GATEWAYS"], &rows, output)?;
    let leader = match &status.global_leader {
        Some(leader) => format!("led by {leader}"),
        None => output.styled(Tone::Bad, "no majority is reachable"),
    };
    output
        .line(&format!("\nglobal group: {leader}; voters {}", status.global_voters.join(", ")))?;
    output.line(&format!("active gateway of {}: {}\n", status.cell, status.gateway))?;
    let rows: Vec<_> = status.exports.iter().flat_map(export_rows).collect();
    table(&["EXPORT", "DIRECTION", "BUDGET", "SENT", "FROM", "LAG", "STATE"], &rows, output)
}

fn time(ms: Option<u64>) -> String {
    match ms {
        None => "-".to_owned(),
        Some(0) => "0".to_owned(),
        Some(ms) => human_micros(ms.saturating_mul(1_000)),
    }
}

fn cell_row(cell: &CellReport, here: &str) -> Row {
    let state = match cell.reachable {
        _ if cell.name == here => (Tone::Good, "this cell"),
        true => (Tone::Good, "reachable"),
        false => (Tone::Bad, "unreachable"),
    };
    let mut row = vec![
        (Tone::Strong, cell.name.clone()),
        (Tone::Quiet, cell.region.clone()),
        (state.0, state.1.to_owned()),
    ];
    let (round_trip, lag) =
        (cell.round_trip_ms.filter(|_| cell.name != here), cell.lag_ms.values().copied().max());
    row.extend(
        [time(round_trip), cell.tenants.to_string(), time(lag), cell.gateways.join(",")]
            .map(|it| (Tone::Quiet, it)),
    );
    row
}

fn export_rows(export: &ExportReport) -> Vec<Row> {
    let only = if export.cells.is_empty() {
        String::new()
    } else {
        format!(" ({})", export.cells.join(","))
    };
    let row = |import: Option<&ImportReport>| {
        let state = match import {
            _ if export.paused => (Tone::Warning, "paused".to_owned()),
            Some(ImportReport { problem: Some(problem), .. }) => (Tone::Bad, problem.clone()),
            Some(ImportReport { lag_ms: None, from, .. }) => {
                (Tone::Quiet, format!("{from} does not send it"))
            }
            Some(ImportReport { behind: behind @ 1.., .. }) => {
                (Tone::Warning, format!("{behind} behind"))
            }
            _ => (Tone::Good, "ok".to_owned()),
        };
        let quiet = [
            format!("{}{only}", export.direction),
            format!("{}/s", human_bytes(export.budget)),
            human_bytes(export.sent_bytes),
            import.map_or("-", |it| &it.from).to_owned(),
            time(import.and_then(|it| it.lag_ms)),
        ];
        [(Tone::Strong, export.name.clone())]
            .into_iter()
            .chain(quiet.map(|it| (Tone::Quiet, it)))
            .chain([state])
            .collect()
    };
    if export.imports.is_empty() {
        vec![row(None)]
    } else {
        export.imports.iter().map(Some).map(row).collect()
    }
}
