import desk.api.*;
import desk.model.*;
import java.security.KeyPair;
import java.security.KeyPairGenerator;
import java.security.Signature;
import java.util.HexFormat;
import node.api.LedgerApi;
import node.model.Submissions;

/** Runs after the manual's Pay.java. Uses every "object or array" schema, and submits a payment to the node. */
public class GeneratedClients {
    static final HexFormat HEX = HexFormat.of();

    public static void main(String[] arguments) throws Exception {
        var client = new desk.ApiClient();
        client.updateBaseUri(System.getenv("DESK"));
        client.setRequestInterceptor(request -> request.header("Authorization", "Bearer " + arguments[0]));
        settleInBulk(client);
        queue(client);
        payThroughNode(client);
    }

    static Instruction payment(String reference, String payer, String receiver) {
        return new Instruction().action(Action.PAY).reference(reference).party(payer).counterparty(receiver).deliver("1.00 USD");
    }

    static void settleInBulk(desk.ApiClient client) throws Exception {
        var api = new SettlementsApi(client);
        var json = client.getObjectMapper();
        var preview = api.settle(new Instructions(payment("preview", "alice", "bob")), true, null);
        assert json.treeToValue(preview, DryRun.class).getDryRun();

        var payments = new InstructionArray();
        payments.add(payment("bulk-1", "alice", "bob"));
        payments.add(payment("bulk-2", "alice", "bob"));
        payments.add(payment("bulk-3", "alice", "nobody"));
        var results = json.treeToValue(api.settle(new Instructions(payments), null, null), InstructionResultArray.class);
        assert results.get(1).getSettlement().getStatus() == Status.SETTLED : results;
        assert results.get(2).getProblem() != null : results;
    }

    static void queue(desk.ApiClient client) throws Exception {
        var api = new InstructionsApi(client);
        var json = client.getObjectMapper();
        var unmatched = new InstructionToKeep().action(KeptAction.TRADE).reference("queued").party("alice")
            .counterparty("bob").deliver("1.00 USD").receive("1 BOND");
        new NamesApi(client).addAsset(new NewAsset().issuer("bob").symbol("BOND").name("Bond").decimals(0), null);
        var single = api.keepInstruction(new InstructionsToKeep(unmatched), null, null);
        assert json.treeToValue(single, KeptInstruction.class).getState() == KeptState.UNMATCHED : single;

        var instructions = new InstructionToKeepArray();
        instructions.add(unmatched);
        var bulk = api.keepInstruction(new InstructionsToKeep(instructions), null, null);
        assert json.treeToValue(bulk, KeptResultArray.class).get(0).getInstruction() != null : bulk;
    }

    /** The desk encodes the body, because the JDK has no BLAKE3. */
    static void payThroughNode(desk.ApiClient client) throws Exception {
        var key = KeyPairGenerator.getInstance("Ed25519").generateKeyPair();
        var encoded = key.getPublic().getEncoded();
        var party = HEX.formatHex(encoded, encoded.length - 32, encoded.length);
        new SettlementsApi(client).settle(new Instructions(payment("funding", "alice", party)), null, null);
        var prepared = new SigningApi(client).prepare(payment("own-key", party, "bob"), null);

        var nodeClient = new node.ApiClient();
        nodeClient.updateBaseUri(System.getenv("NODE"));
        var ledger = new LedgerApi(nodeClient);
        assert ledger.holdings(party, null, null, null).getOutputs().size() == 1;
        ledger.submit(new Submissions().addTransactionsItem(signed(prepared, key)), null);
        assert ledger.reference(party, "own-key", null).getTransaction().equals(prepared.getTransaction());
    }

    static String signed(Prepared prepared, KeyPair key) throws Exception {
        var signer = Signature.getInstance("Ed25519");
        signer.initSign(key.getPrivate());
        signer.update(HEX.parseHex(prepared.getMessage()));
        var signatureCount = "01000000";
        return prepared.getBody() + signatureCount + HEX.formatHex(signer.sign());
    }
}
