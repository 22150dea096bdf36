//! Fixtures for the microbenchmarks: signed settlement transactions, and a ledger state in which they can commit.

use std::collections::HashMap;

use bench::party::derive_party_key;
use client::{Context, Key, SignedTransaction, TransactionBuilder, expected_outputs};
use ledger::apply::AdmittedBundle;
use ledger::bundle::{BundleBuilder, BundleLayout};
use ledger::certificate::{Attested, ValidatorSet, VerdictBitmap};
use ledger::check::LedgerIdentity;
use ledger::entry::CertifiedBundle;
use ledger::signature::SigningKey;
use ledger::transaction::ReceivedTransaction;
use ledger::view::{LedgerView, LiveOutput, Place, ViewFault};
use ledger::{
    AssetType, ClusterId, Contract, Hash, Leg, Limits, LogTime, Origin, OutputId, Party, Quantity, RecordedOutcome,
    Sequence, Terms, TermsId, TransactionId,
};

/// The fixed log time that all microbenchmarks use. The value is arbitrary.
pub(crate) const NOW: LogTime = LogTime::from_unix_millis(1_000_000);
/// The expiry time of the microbenchmarks' transactions and allocations. It is later than [`NOW`], so nothing expires.
const EXPIRY: LogTime = LogTime::from_unix_millis(2_000_000);

/// Returns the identity of the ledger that the microbenchmarks use.
pub(crate) fn ledger_identity() -> LedgerIdentity {
    LedgerIdentity { cluster: ClusterId::of_name("micro"), group: 0 }
}

/// Returns the key of the validator that certifies every bundle in the microbenchmarks.
pub(crate) fn validator_key() -> SigningKey {
    SigningKey::from_seed([7; 32])
}

/// Returns the [`TransactionBuilder`] context for a transaction with the given nonce.
pub(crate) fn context(nonce: u64) -> Context {
    Context { identity: ledger_identity(), limits: Limits::V1, valid_until: EXPIRY, nonce }
}

/// Prepares and signs a transaction.
pub(crate) fn sign(builder: &TransactionBuilder, key: &Key) -> SignedTransaction {
    let prepared = builder.prepare().expect("the transaction is valid");
    prepared.sign(key).and_then(client::Prepared::finish).expect("the key is the one that has to sign")
}

/// Bundles the transactions, with a validator certificate stating that all of them passed validation.
pub(crate) fn certified_bundle(transactions: &[SignedTransaction], stamp: Sequence, epoch: u64) -> CertifiedBundle {
    let bytes: Vec<&[u8]> = transactions.iter().map(|transaction| transaction.bytes().as_ref()).collect();
    certified_bundle_from_bytes(&bytes, stamp, epoch)
}

/// Bundles encoded transactions and certifies all of them as valid, like [`certified_bundle`].
pub(crate) fn certified_bundle_from_bytes<B: AsRef<[u8]>>(
    transactions: &[B],
    stamp: Sequence,
    epoch: u64,
) -> CertifiedBundle {
    let mut builder = BundleBuilder::new();
    for transaction in transactions {
        builder.push(stamp, &[transaction]);
    }
    let bundle = builder.finish();
    let digest = BundleLayout::read(&bundle, &Limits::V1).expect("the builder produces a well-formed bundle").digest();
    let verdicts = VerdictBitmap::of(&vec![true; transactions.len()]);
    let certificates = vec![Attested { bundle: digest, verdicts, epoch }.certify(&validator_key())];
    CertifiedBundle { bundle, certificates }
}

/// Signed two-party settlement transactions, together with a ledger state that already contains their proposals.
pub(crate) struct SettlementFixture {
    /// The settling transactions, one for each pair of parties.
    pub(crate) settlements: Vec<SignedTransaction>,
    /// The unspent outputs before the settlements are applied.
    pub(crate) state: MemoryLedgerView,
}

impl SettlementFixture {
    pub(crate) fn new(pairs: u64) -> Self {
        let mut market = Self { settlements: Vec::new(), state: MemoryLedgerView::default() };
        (0..pairs).for_each(|pair| market.add_trading_pair(pair));
        market
    }

    fn add_trading_pair(&mut self, pair: u64) {
        let keys = [derive_party_key(pair, "alice"), derive_party_key(pair, "bob")];
        let assets = keys.clone().map(|key| AssetType { issuer: key.party(), symbol: "X".parse().expect("a letter") });
        let [cash, bond] = [0, 1].map(|side: usize| {
            let mut builder = TransactionBuilder::new(context(pair));
            builder.issue(assets[side], keys[side].party(), Quantity::new(1_000));
            self.state.add_outputs(&sign(&builder, &keys[side]))[0]
        });
        let leg = |payer: usize| Leg {
            payer: keys[payer].party(),
            receiver: keys[1 - payer].party(),
            asset: assets[payer],
            quantity: Quantity::new(1),
        };
        let terms = Terms { legs: vec![leg(0), leg(1)], nonce: pair };
        let mut proposal = TransactionBuilder::new(context(pair));
        proposal.spend(&cash).propose(&terms, 0, EXPIRY);
        let locked = self.state.add_outputs(&sign(&proposal, &keys[0]));
        let allocations: Vec<LiveOutput> =
            locked.into_iter().filter(|output| matches!(output.contract, Contract::Allocation(_))).collect();
        let mut settlement = TransactionBuilder::new(context(pair));
        settlement.spend(&bond).settle(&terms, &allocations);
        self.settlements.push(sign(&settlement, &keys[1]));
    }

    /// Returns the settlement transactions, decoded as a node would decode them.
    pub(crate) fn decoded_settlements(&self) -> Vec<ReceivedTransaction> {
        self.settlements.iter().map(decode_signed).collect()
    }
}

/// Decodes a signed transaction as a node would on receiving it.
pub(crate) fn decode_signed(transaction: &SignedTransaction) -> ReceivedTransaction {
    ReceivedTransaction::decode(transaction.bytes()).expect("a signed transaction decodes")
}

/// Checks a bundle's certificate against a validator set that contains only [`validator_key`], and returns the bundle
/// ready to apply.
pub(crate) fn admit_bundle(certified: &CertifiedBundle) -> AdmittedBundle<'_> {
    let validators = ValidatorSet { epoch: 1, required: 1, keys: [validator_key().party()].into() };
    AdmittedBundle::admit(certified, &validators, &Limits::V1).expect("the validator certified the bundle")
}

/// An in-memory view of the ledger that contains only unspent outputs.
#[derive(Default)]
pub(crate) struct MemoryLedgerView {
    unspent_outputs: HashMap<OutputId, Place>,
}

impl MemoryLedgerView {
    /// Adds the outputs of a transaction, and returns them.
    fn add_outputs(&mut self, transaction: &SignedTransaction) -> Vec<LiveOutput> {
        let created = expected_outputs(&transaction.id(), &decode_signed(transaction).transaction().body);
        self.unspent_outputs.extend(created.iter().map(|output| (output.id, output.place)));
        created
    }
}

impl LedgerView for MemoryLedgerView {
    fn live(&self, id: &OutputId) -> Result<Option<Place>, ViewFault> {
        Ok(self.unspent_outputs.get(id).copied())
    }

    fn spender(&self, _: &OutputId, _: &Origin) -> Result<Option<TransactionId>, ViewFault> {
        Ok(None)
    }

    fn outcome(&self, _: &TransactionId) -> Result<Option<(Sequence, RecordedOutcome)>, ViewFault> {
        Ok(None)
    }

    fn first_settled(&self, _: &[(TermsId, Sequence)]) -> Result<Option<(TermsId, TransactionId)>, ViewFault> {
        Ok(None)
    }

    fn log_root_at(&self, _: Sequence) -> Result<Option<Hash>, ViewFault> {
        Ok(None)
    }

    fn positions(&self, _: &Party, _: &AssetType, _: usize) -> Result<Vec<LiveOutput>, ViewFault> {
        Ok(Vec::new())
    }
}
