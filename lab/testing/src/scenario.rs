//! Parses and runs rule tables: text files whose rows are test cases for the ledger's rules. Each row lists
//! transactions, written as short statements, and their expected outcomes.
//!
//! ```text
//! terms T = alice>bob:10:USD bob>alice:9:EUR      for the whole file
//! = 206 InputSpent                                 the rule that the following rows are about
//! - words | statements | expectation               a row with one transaction
//! - words                                          a row with several, one bundle until `--`
//!     one: statements
//!     two &g: statements | expectation             members with one label are one atomic group
//!     -- 5000                                      a new bundle at this log time
//! ```
//! An expectation is `commits` (the default) or a rejection's number and name.
//!
//! Statements are separated by `;`:
//! * `sign A B` adds signers in sorted order, and `signers A B` sets them as given. `forge A` gives a signer an invalid
//!   signature, and `unsigned` omits all signatures.
//! * `spend C [by RIGHT]`, `refer C` and `out C` add an input, a reference and an output.
//! * `issue Q SYM` and `redeem Q SYM` change the supply.
//! * `propose T`, `settle T` and `reject T` reveal terms.
//! * `transfer A B Q SYM` and `swap T` make the transaction a command.
//! * `until MS`, `head latest|bogus`, `cluster other`, `group N` and `nonce N` set fields of the body. Equal statements
//!   with the same nonce give the same transaction.
//! * `note A REFERENCE pays|terms INDEX` and `describe SYM DECIMALS` add notes. `#` in a reference stands for the
//!   note's index.
//! * `trailing` and `cut` corrupt the bytes. `absent`, `loose` and `first` make an atomic group invalid.
//! * `times N STATEMENT` repeats a statement.
//!
//! `C` is a contract (`alice:10:USD`, `grant:alice:USD`, `lock:T:0[,qty=..,payer=..,asset=..,return=..,expires=..]`,
//! each with an optional `#N` that fixes its invented origin) or an output of an earlier transaction (`one.0`).
//! `MAX` and `MIN` are the largest and smallest 128-bit quantities.

use std::collections::BTreeMap;

use ledger::apply::MemberResult;
use ledger::signature::SigningKey;
use ledger::transaction::{ReceivedTransaction, SeenHead};
use ledger::{
    Allocation, AssetDescription, AtomicGroupId, Body, ClusterId, Command, Contract, Grant, Hash, Input, Intent, Leg,
    LogTime, Movements, Note, Origin, Position, Quantity, RecordedOutcome, Reference, ReferenceTarget, Rejection,
    Sequence, Signature, SupplyChange, Terms, TermsAction, TermsEntry, Transaction, TransactionId, Unlock,
};

use crate::support::{TestLedger, TestSubmission, asset, identity, key, party, stateless_verdicts};

/// The log time of a scenario's first bundle, in milliseconds.
const START_TIME_MS: u64 = 1_000;
const DEFAULT_VALID_UNTIL_MS: u64 = 100_000;

/// One test case of a rule table: the heading of the ledger rule under test, a description, and the transactions to
/// run.
#[derive(Debug)]
pub struct RuleRow {
    pub heading: String,
    pub description: String,
    lines: Vec<String>,
}

/// A parsed table of test cases for ledger rules, with the named settlement terms that the cases share.
pub struct RuleTable {
    pub rows: Vec<RuleRow>,
    terms_by_name: BTreeMap<String, Terms>,
}

impl RuleTable {
    pub fn parse(text: &str) -> Self {
        let mut table = Self { rows: Vec::new(), terms_by_name: BTreeMap::new() };
        let mut heading = String::new();
        for line in text.lines().map(str::trim_end).filter(|line| !line.is_empty() && !line.starts_with('#')) {
            if let Some(definition) = line.strip_prefix("terms ") {
                let (name, legs) = definition.split_once(" = ").unwrap();
                table.terms_by_name.insert(name.trim().to_owned(), parse_terms(legs));
            } else if let Some(title) = line.strip_prefix("= ") {
                title.clone_into(&mut heading);
            } else if let Some(row) = line.strip_prefix("- ") {
                let (description, rest) = row.split_once(" | ").unwrap_or((row, ""));
                let lines = if rest.is_empty() { Vec::new() } else { vec![format!("it: {rest}")] };
                table.rows.push(RuleRow { heading: heading.clone(), description: description.to_owned(), lines });
            } else {
                table.rows.last_mut().expect("a row").lines.push(line.trim().to_owned());
            }
        }
        table
    }

    /// Runs one test case on a new ledger. Returns a message for each unexpected outcome, and every rejection that
    /// occurred.
    pub fn run(&self, row: &RuleRow) -> (Vec<String>, Vec<Rejection>) {
        self.run_with_observer(row, &mut |_, _| {})
    }

    /// Runs one test case like [`Self::run`], and calls `observer` with each batch before applying it.
    pub fn run_with_observer(
        &self,
        row: &RuleRow,
        observer: &mut dyn FnMut(LogTime, &[TestSubmission]),
    ) -> (Vec<String>, Vec<Rejection>) {
        let mut run = RuleRowRunner {
            observer,
            table: self,
            ledger: TestLedger::new(),
            transactions_by_name: BTreeMap::new(),
            log_time: START_TIME_MS,
            pending_transactions: Vec::new(),
            outcome_mismatches: Vec::new(),
            rejections: Vec::new(),
        };
        for line in &row.lines {
            match line.strip_prefix("-- ") {
                Some(time) => {
                    run.flush();
                    run.log_time = time.parse().unwrap();
                }
                None => run.parse_line(line),
            }
        }
        run.flush();
        (run.outcome_mismatches, run.rejections)
    }
}

fn parse_terms(text: &str) -> Terms {
    let leg = |word: &str| {
        let (payer, rest) = word.split_once('>').unwrap();
        let parts: Vec<&str> = rest.split(':').collect();
        Leg {
            payer: party(payer),
            receiver: party(parts[0]),
            quantity: parse_quantity(parts[1]),
            asset: asset(parts[2]),
        }
    };
    let legs = text.split_whitespace().flat_map(|word| match word.split_once('*') {
        Some((word, copies)) => vec![leg(word); copies.parse().unwrap()],
        None => vec![leg(word)],
    });
    Terms { legs: legs.collect(), nonce: 0 }
}

fn parse_quantity(word: &str) -> Quantity {
    Quantity::new(match word {
        "MAX" => i128::MAX,
        "MIN" => i128::MIN,
        number => number.parse().unwrap_or_else(|_| panic!("a quantity, not {number:?}")),
    })
}

/// A parsed transaction that is waiting to be submitted, with its expected outcome.
struct PendingTransaction {
    name: String,
    group_label: Option<String>,
    expected_outcome: String,
    draft: TransactionDraft,
}

struct RuleRowRunner<'a> {
    table: &'a RuleTable,
    observer: &'a mut dyn FnMut(LogTime, &[TestSubmission]),
    ledger: TestLedger,
    transactions_by_name: BTreeMap<String, Transaction>,
    log_time: u64,
    pending_transactions: Vec<PendingTransaction>,
    outcome_mismatches: Vec<String>,
    rejections: Vec<Rejection>,
}

impl RuleRowRunner<'_> {
    fn parse_line(&mut self, line: &str) {
        let (head, rest) = line.split_once(": ").unwrap_or_else(|| panic!("a name and statements: {line:?}"));
        let (statements, expected) = rest.split_once(" | ").unwrap_or((rest, "commits"));
        let mut head = head.split_whitespace();
        let (name, copies) = match head.next().unwrap().split_once('*') {
            Some((name, copies)) => (name, copies.parse().unwrap()),
            None => (line.split([' ', ':']).next().unwrap(), 1_u64),
        };
        let group = head.next().map(|label| label.strip_prefix('&').unwrap().to_owned());
        for _ in 0..copies {
            let mut draft = TransactionDraft::new(
                u64::try_from(self.transactions_by_name.len() + self.pending_transactions.len()).unwrap(),
            );
            for statement in statements.split(';') {
                draft.apply_statement(statement.trim(), self);
            }
            self.transactions_by_name.insert(name.to_owned(), draft.build_transaction());
            self.pending_transactions.push(PendingTransaction {
                name: name.to_owned(),
                group_label: group.clone(),
                expected_outcome: expected.trim().to_owned(),
                draft,
            });
        }
    }

    /// Submits the pending transactions as one bundle, and compares their outcomes with the expectations.
    fn flush(&mut self) {
        if self.pending_transactions.is_empty() {
            return;
        }
        let mut rest = std::mem::take(&mut self.pending_transactions).into_iter().peekable();
        let mut submissions: Vec<(Vec<PendingTransaction>, TestSubmission)> = Vec::new();
        while let Some(first) = rest.next() {
            let mut members = vec![first];
            while let Some(next) =
                rest.next_if(|next| next.group_label.is_some() && next.group_label == members[0].group_label)
            {
                members.push(next);
            }
            submissions.push(build_submission(members));
        }
        let verdicts =
            stateless_verdicts(&submissions.iter().map(|(_, submitted)| submitted.clone()).collect::<Vec<_>>());
        let passed: Vec<bool> = verdicts.iter().flatten().map(Result::is_ok).collect();
        let submitted: Vec<TestSubmission> = submissions.iter().map(|(_, submitted)| submitted.clone()).collect();
        let time = LogTime::from_unix_millis(self.log_time);
        (self.observer)(time, &submitted);
        let effects = self.ledger.apply_with_verdicts(&ledger::parallel::Serial, time, &submitted, &passed);
        let outcomes = TestLedger::responses(&effects);
        let refused_late = |result: &MemberResult| match result {
            MemberResult::ValidityTooLong { latest } => Err(Rejection::ValidityTooLong { latest: *latest }),
            _ => Ok(()),
        };
        let verdicts = verdicts.into_iter().flatten().zip(&effects.results);
        let verdicts = verdicts.map(|(verdict, result)| verdict.and_then(|()| refused_late(result)));
        for ((pending, verdict), outcome) in
            submissions.iter().flat_map(|(members, _)| members).zip(verdicts).zip(outcomes)
        {
            self.check_outcome(pending, verdict, outcome);
            self.transactions_by_name.insert(pending.name.clone(), pending.draft.build_transaction());
        }
    }

    fn check_outcome(
        &mut self,
        pending: &PendingTransaction,
        verdict: Result<(), Rejection>,
        outcome: Option<(Sequence, RecordedOutcome)>,
    ) {
        let reason = match (pending.draft.check_decoding(), verdict, outcome) {
            (Err(malformed), _, _) => Some(malformed),
            (Ok(()), Err(refused), None) => Some(refused),
            (Ok(()), Ok(()), Some((_, RecordedOutcome::Rejected(rejected)))) => Some(rejected),
            (Ok(()), Ok(()), Some((_, RecordedOutcome::Committed { .. }))) => None,
            (Ok(()), verdict, outcome) => panic!("verdict {verdict:?} and outcome {outcome:?} contradict each other"),
        };
        let found = reason.as_ref().map_or("commits".to_owned(), |it| format!("{} {}", it.code(), it.name()));
        if found != pending.expected_outcome {
            self.outcome_mismatches
                .push(format!("{}: expected {}, found {found}: {reason:?}", pending.name, pending.expected_outcome));
        }
        self.rejections.extend(reason);
    }

    fn find_named_output(&self, reference: &str) -> Option<(Contract, Origin)> {
        let (name, index) = reference.split_once('.')?;
        let transaction =
            self.transactions_by_name.get(name).unwrap_or_else(|| panic!("no transaction {name:?} before"));
        let index: u16 = index.parse().unwrap();
        let position = |owner, asset, quantity| Contract::Position(Position { asset, owner, quantity });
        let contract = match &transaction.body.intent {
            Intent::Movements(movements) => movements.outputs[usize::from(index)],
            Intent::Command(Command::Transfer { asset, to, quantity, .. }) => position(*to, *asset, *quantity),
            Intent::Command(Command::Settle { terms }) => {
                let leg = terms.legs[usize::from(index)];
                position(leg.receiver, leg.asset, leg.quantity)
            }
        };
        Some((contract, Origin { transaction: transaction.id(), index }))
    }

    fn parse_contract(&self, words: &str) -> Contract {
        let parts: Vec<&str> = words.split(':').collect();
        match parts[0] {
            "grant" => Contract::Grant(Grant { owner: party(parts[1]), asset: asset(parts[2]) }),
            "lock" => Contract::Allocation(self.parse_allocation(parts[1], parts[2])),
            owner => Contract::Position(Position {
                owner: party(owner),
                quantity: parse_quantity(parts[1]),
                asset: asset(parts[2]),
            }),
        }
    }

    fn parse_allocation(&self, terms: &str, rest: &str) -> Allocation {
        let terms = &self.table.terms_by_name[terms];
        let mut words = rest.split(',');
        let index: u16 = words.next().unwrap().parse().unwrap();
        let leg = terms.legs.get(usize::from(index)).unwrap_or(&terms.legs[0]);
        let mut allocation = Allocation {
            terms: terms.id(),
            leg: index,
            asset: leg.asset,
            quantity: leg.quantity,
            payer: leg.payer,
            return_to: leg.payer,
            expires_at: LogTime::from_unix_millis(DEFAULT_VALID_UNTIL_MS),
        };
        for word in words {
            match word.split_once('=').unwrap() {
                ("qty", value) => allocation.quantity = parse_quantity(value),
                ("payer", value) => allocation.payer = party(value),
                ("asset", value) => allocation.asset = asset(value),
                ("return", value) => allocation.return_to = party(value),
                ("expires", value) => allocation.expires_at = LogTime::from_unix_millis(value.parse().unwrap()),
                (other, _) => panic!("unknown field {other:?}"),
            }
        }
        allocation
    }
}

/// Signs `members` as one submission. If they form an atomic group, first sets the group id and applies any deliberate
/// group defects.
fn build_submission(members: Vec<PendingTransaction>) -> (Vec<PendingTransaction>, TestSubmission) {
    let mut members = members;
    if members[0].group_label.is_some() {
        let ids: Vec<TransactionId> = members.iter().map(|member| member.draft.build_transaction().id()).collect();
        let group = AtomicGroupId::of(&ids);
        for member in &mut members {
            member.draft.body.atomic = (!member.draft.omits_group_id).then_some(group);
        }
        members.retain(|member| !member.draft.is_omitted_from_group);
        members.sort_by_key(|member| !member.draft.moves_to_front_of_group);
    }
    let transactions = members.iter().map(|member| member.draft.build_transaction()).collect();
    (members, TestSubmission::new(transactions))
}

/// A transaction under construction, with the deliberate defects that its scenario specifies.
struct TransactionDraft {
    body: Body,
    movements: Movements,
    command: Option<Command>,
    keys: Vec<SigningKey>,
    forged_signers: Vec<String>,
    is_unsigned: bool,
    has_trailing_byte: bool,
    is_truncated: bool,
    is_omitted_from_group: bool,
    omits_group_id: bool,
    moves_to_front_of_group: bool,
    fake_origin_count: u8,
}

impl TransactionDraft {
    fn new(nonce: u64) -> Self {
        let body = Body {
            cluster: identity().cluster,
            group: 0,
            valid_until: LogTime::from_unix_millis(DEFAULT_VALID_UNTIL_MS),
            nonce,
            notes: Vec::new(),
            atomic: None,
            seen_head: None,
            signers: Vec::new(),
            intent: Intent::Movements(Movements::default()),
        };
        Self {
            body,
            movements: Movements::default(),
            command: None,
            keys: Vec::new(),
            forged_signers: Vec::new(),
            is_unsigned: false,
            has_trailing_byte: false,
            is_truncated: false,
            is_omitted_from_group: false,
            omits_group_id: false,
            moves_to_front_of_group: false,
            fake_origin_count: 0,
        }
    }

    fn apply_statement(&mut self, statement: &str, run: &RuleRowRunner<'_>) {
        let words: Vec<&str> = statement.split_whitespace().collect();
        match words.as_slice() {
            ["times", count, rest @ ..] => {
                for _ in 0..count.parse::<usize>().unwrap() {
                    self.apply_statement(&rest.join(" "), run);
                }
            }
            ["sign", names @ ..] => {
                self.keys.extend(names.iter().map(|name| key(name)));
                self.keys.sort_by_key(SigningKey::party);
            }
            ["signers", names @ ..] => self.keys = names.iter().map(|name| key(name)).collect(),
            ["extra-signers", count] => {
                self.keys.extend((0..count.parse().unwrap()).map(|number: u64| key(&number.to_string())));
                self.keys.sort_by_key(SigningKey::party);
            }
            ["forge", name] => self.forged_signers.push((*name).to_owned()),
            ["unsigned"] => self.is_unsigned = true,
            ["trailing"] => self.has_trailing_byte = true,
            ["cut"] => self.is_truncated = true,
            ["absent"] => self.is_omitted_from_group = true,
            ["loose"] => self.omits_group_id = true,
            ["first"] => self.moves_to_front_of_group = true,
            ["nonce", number] => self.body.nonce = number.parse().unwrap(),
            ["until", time] => self.body.valid_until = LogTime::from_unix_millis(time.parse().unwrap()),
            ["cluster", name] => self.body.cluster = ClusterId::of_name(name),
            ["group", number] => self.body.group = number.parse().unwrap(),
            ["head", which] => self.body.seen_head = Some(parse_seen_head(which, run)),
            ["transfer", from, to, amount, symbol] => {
                let (from, to) = (party(from), party(to));
                self.command =
                    Some(Command::Transfer { asset: asset(symbol), from, to, quantity: parse_quantity(amount) });
            }
            ["swap", terms] => self.command = Some(Command::Settle { terms: run.table.terms_by_name[*terms].clone() }),
            ["note", author, reference, kind, index] => {
                let index = index.parse().unwrap();
                let target =
                    if *kind == "pays" { ReferenceTarget::Payment(index) } else { ReferenceTarget::Terms(index) };
                let reference = reference.replace('#', &self.body.notes.len().to_string()).parse().unwrap();
                self.body.notes.push(Note::Reference { party: party(author), reference, target });
            }
            ["describe", symbol, decimals] => {
                let (name, decimals) = ("a name".parse().unwrap(), decimals.parse().unwrap());
                self.body.notes.push(Note::Description(AssetDescription { asset: asset(symbol), name, decimals }));
            }
            _ => self.apply_movement(&words, run),
        }
    }

    fn apply_movement(&mut self, words: &[&str], run: &RuleRowRunner<'_>) {
        match words {
            ["spend", output] => self.spend(output, None, run),
            ["spend", output, "by", right] => self.spend(output, Some(right), run),
            ["refer", output] => {
                let (contract, origin) = self.resolve_output(output, run);
                self.movements.references.push(Reference { origin, contract });
            }
            ["out", contract] => self.movements.outputs.push(run.parse_contract(contract)),
            ["issue", amount, symbol] => {
                self.movements.supply.push(SupplyChange { asset: asset(symbol), quantity: parse_quantity(amount) });
            }
            ["redeem", amount, symbol] => {
                let quantity = Quantity::ZERO.checked_sub(parse_quantity(amount)).unwrap();
                self.movements.supply.push(SupplyChange { asset: asset(symbol), quantity });
            }
            [action @ ("propose" | "settle" | "reject"), terms] => {
                let action = match *action {
                    "propose" => TermsAction::Propose,
                    "settle" => TermsAction::Settle,
                    _ => TermsAction::Reject,
                };
                self.movements.terms.push(TermsEntry { action, terms: run.table.terms_by_name[*terms].clone() });
            }
            unknown => panic!("unknown statement {unknown:?}"),
        }
    }

    fn spend(&mut self, output: &str, right: Option<&str>, run: &RuleRowRunner<'_>) {
        let (contract, origin) = self.resolve_output(output, run);
        let unlock = match right {
            None | Some("owner") => Unlock::Owner,
            Some("settle") => Unlock::Settle,
            Some("withdraw") => Unlock::Withdraw,
            Some("reject") => Unlock::Reject,
            Some("expire") => Unlock::Expire,
            Some(other) => panic!("unknown right {other:?}"),
        };
        self.movements.inputs.push(Input { origin, contract, unlock });
    }

    /// Resolves `words` to an output of an earlier transaction, such as `one.0`. Otherwise, parses `words` as a
    /// contract and gives it a fake origin.
    fn resolve_output(&mut self, words: &str, run: &RuleRowRunner<'_>) -> (Contract, Origin) {
        if let Some(output) = run.find_named_output(words) {
            return output;
        }
        let (contract, origin) = words.split_once('#').unwrap_or((words, ""));
        self.fake_origin_count = self.fake_origin_count.wrapping_add(1);
        let number = origin.parse().unwrap_or(self.fake_origin_count);
        let count = self.movements.inputs.len() + self.movements.references.len();
        let index = if origin.is_empty() { u16::try_from(count).unwrap() } else { 0 };
        (run.parse_contract(contract), Origin { transaction: TransactionId::from_bytes([number; 32]), index })
    }

    fn build_transaction(&self) -> Transaction {
        let mut body = self.body.clone();
        body.signers = self.keys.iter().map(SigningKey::party).collect();
        body.intent = match &self.command {
            Some(command) => Intent::Command(command.clone()),
            None => Intent::Movements(self.movements.clone()),
        };
        let forged = |signer: &SigningKey| self.forged_signers.iter().any(|name| party(name) == signer.party());
        let sign = |signer: &SigningKey| {
            if forged(signer) { Signature::from_bytes([7; 64]) } else { signer.sign_transaction(&body) }
        };
        let signatures = if self.is_unsigned { Vec::new() } else { self.keys.iter().map(sign).collect() };
        Transaction { body, signatures }
    }

    /// Returns the result of decoding the transaction's bytes, which is the gateway's first check.
    fn check_decoding(&self) -> Result<(), Rejection> {
        let mut bytes = self.build_transaction().encode();
        if self.has_trailing_byte {
            bytes.push(0);
        }
        if self.is_truncated {
            bytes.pop();
        }
        ReceivedTransaction::decode(&bytes).map(|_| ()).map_err(|_malformed| Rejection::Malformed {})
    }
}

fn parse_seen_head(which: &str, run: &RuleRowRunner<'_>) -> SeenHead {
    let head = run.ledger.commitments.head();
    let log_root = if which == "bogus" { Hash::from_bytes([9; 32]) } else { head.log_root };
    let size = if which == "future" { head.size.plus(1) } else { head.size };
    SeenHead { size, log_root }
}
