//! Reviews of a cluster, and their records.

mod bodies;

use purlin_endpoint::{
    Access, Audit, GrantRule, Role, Traffic,
    content::{Json, Untyped},
    endpoints,
};

pub use self::bodies::*;
use crate::errors;

endpoints! {
    /// Reviews the cluster: collects facts from all members and evaluates every check.
    ///
    /// Needs no majority. Concurrent requests share one collection. Times are Unix milliseconds.
    Run = GET "/v1/review" {
        id: "review" in "review",
        access: Access::Read,
        grant: GrantRule::Unrestricted,
        traffic: Traffic::Application,
        audit: Audit::Never,
        response: 200 Untyped = "`findings`, worst first, each with `id`, `question`, `outcome` (pass, issues, fail or skipped), `severity`, `evidence`, `since`, `impact` and `fix`; `unanswered` members, each with `node` and `reason`; `changes` since `compared_with`; `topology`",
        errors: [errors::READ],
    }

    /// Collects the facts that a review evaluates. They contain no secrets.
    GetFacts = GET "/v1/review/facts" {
        id: "facts" in "review",
        access: Access::Read,
        grant: GrantRule::Unrestricted,
        traffic: Traffic::Application,
        audit: Audit::Never,
        response: 200 Untyped = "`members`, each with `name`, `zone`, `region` and `reply` (facts, down, failed, invalid or unsupported); the stored `records`",
        errors: [errors::READ],
    }

    /// Lists the catalogue of checks.
    ListChecks = GET "/v1/review/checks" {
        id: "checks" in "review",
        access: Access::Read,
        grant: GrantRule::Unrestricted,
        traffic: Traffic::Application,
        audit: Audit::Never,
        response: 200 Untyped = "`checks`, each with `id`, `severity`, `question`, `why`, `measured` (null if the check is asked), `impact` and `fix`",
        errors: [errors::READ],
    }

    /// Lists the stored answers, newest first, including expired ones.
    ListAnswers = GET "/v1/review/answers" {
        id: "answers" in "review",
        access: Access::Read,
        grant: GrantRule::Unrestricted,
        traffic: Traffic::Application,
        audit: Audit::Never,
        response: 200 Untyped = "`answers`, each with `id`, `yes`, `note`, `author`, `at` and `expires`",
        errors: [errors::READ],
    }

    /// Lists the reviews in which an outcome changed, oldest first.
    GetHistory = GET "/v1/review/history" {
        id: "review_history" in "review",
        access: Access::Read,
        grant: GrantRule::Unrestricted,
        traffic: Traffic::Application,
        audit: Audit::Never,
        response: 200 Untyped = "`history`, each with `at` and the `outcomes` of the checks that did not pass",
        errors: [errors::READ],
    }

    /// Answers a check that cannot be measured. Needs no majority. Safe to repeat.
    PutAnswer = PUT "/v1/review/answers/{id}" {
        id: "put_answer" in "review",
        access: Access::Token(Role::Operate),
        grant: GrantRule::Unrestricted,
        traffic: Traffic::Critical,
        audit: Audit::Always,
        path: {
            /// The id of an asked check
            id: Segment,
        },
        body: Json<AnswerRequest>,
        response: 200 Untyped = "The stored answer",
        errors: [errors::REVIEW_WRITE],
    }

    /// Removes the answer to a check, if there is one. Needs no majority.
    WithdrawAnswer = DELETE "/v1/review/answers/{id}" {
        id: "withdraw_answer" in "review",
        access: Access::Token(Role::Operate),
        grant: GrantRule::Unrestricted,
        traffic: Traffic::Critical,
        audit: Audit::Always,
        path: {
            /// The id of an asked check
            id: Segment,
        },
        response: 200 Untyped = "The `id` of the check",
        errors: [errors::REVIEW_WRITE],
    }

    /// Records a chaos experiment, a backup or a restore test that has just ended. Needs no majority.
    PutDrill = PUT "/v1/review/drills/{kind}" {
        id: "put_drill" in "review",
        access: Access::Token(Role::Operate),
        grant: GrantRule::By("kind", |kind| match kind {
            "backup" => GrantRule::Whole(purlin_endpoint::Service::Backup),
            _ => GrantRule::Unrestricted,
        }),
        traffic: Traffic::Critical,
        audit: Audit::Always,
        path: {
            /// `chaos`, `backup` or `restore-test`
            kind: Segment,
        },
        body: Json<DrillRequest>,
        response: 200 Untyped = "`at`, `passed` and `what`",
        errors: [errors::REVIEW_WRITE],
    }
}
