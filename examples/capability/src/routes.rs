//! The routes and the console page.

use axum::{Json, extract::State, http::StatusCode};
use purlin::Node;
use purlin_endpoint::{Access, Audit, GrantRule, Role, Traffic, content};
use purlin_route::{Group, JsonObject, Module, Params, Problem, console_files};
use serde::{Deserialize, Serialize};

use crate::{Notes, NotesCapability, PutError, Texts};

purlin_endpoint::endpoints! {
    /// Lists the notes of this node, by title.
    List = GET "/v1/notes" {
        id: "notes_list" in "notes",
        access: Access::Read,
        grant: GrantRule::Module("notes"),
        traffic: Traffic::Application,
        audit: Audit::Never,
        response: 200 content::Json<Listing>,
        errors: [],
    }

    /// Adds or replaces a note on this node.
    Put = PUT "/v1/notes/{title}" {
        id: "notes_put" in "notes",
        access: Access::Write(Role::Operate),
        grant: GrantRule::ModulePath("notes", "title"),
        traffic: Traffic::Application,
        audit: Audit::Always,
        path: {
            /// The title
            title: Segment,
        },
        body: content::Json<Note>,
        response: 204 content::Empty,
        errors: [&[
            (422, "The note is too large"),
            (500, "The note may not be on disk"),
            (507, "This node has `notes.count_max` notes"),
        ]],
    }
}

/// The notes of a node.
#[derive(Debug, Serialize, Deserialize, utoipa::ToSchema)]
#[schema(as = NoteListing)]
pub struct Listing {
    /// The text of each note, by its title.
    #[schema(value_type = std::collections::BTreeMap<String, String>)]
    pub notes: Texts,
}

/// The content of a note.
#[derive(Debug, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(deny_unknown_fields)]
pub struct Note {
    /// Any text.
    pub text: String,
}

/// Returns the routes and the console page.
pub fn module() -> Module {
    Module::new()
        .serve::<List, _>(list)
        .serve::<Put, _>(put)
        .page(Group::Data, "notes", "Notes", "the notes of this node")
        .files(console_files!["notes.html", "notes.js"])
}

async fn list(State(node): State<Node>) -> Result<Json<Listing>, Problem> {
    Ok(Json(Listing { notes: notes(&node)?.all().await }))
}

async fn put(
    State(node): State<Node>,
    params: Params,
    body: JsonObject,
) -> Result<StatusCode, Problem> {
    let (title, Note { text }) = (params.path("title")?, body.read("text")?);
    notes(&node)?.put(node.host(), &title, &text).await.map_err(|error| {
        let (status, code) = match error {
            PutError::TooLarge(_) => (StatusCode::UNPROCESSABLE_ENTITY, "bad_input"),
            PutError::Full(_) => (StatusCode::INSUFFICIENT_STORAGE, "notes_full"),
            PutError::Write(_) => (StatusCode::INTERNAL_SERVER_ERROR, "not_persisted"),
        };
        Problem::new(status, code, "The note was refused", error.to_string())
            .with_outcome(error.outcome(), &purlin::core::Advice::GiveUp)
    })?;
    Ok(StatusCode::NO_CONTENT)
}

fn notes(node: &Node) -> Result<&Notes, Problem> {
    node.capability::<NotesCapability>().ok_or_else(|| {
        let detail = "this node was started without NotesCapability";
        Problem::new(StatusCode::SERVICE_UNAVAILABLE, "not_enabled", "Notes are off", detail)
    })
}
