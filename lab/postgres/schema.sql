-- Swaps of cash for bonds as a database would keep them: balances that cannot go negative, and a row for each settlement.
-- Nothing is signed, and one round trip settles.
DROP TABLE IF EXISTS balances, settlements;
CREATE TABLE balances (party int, asset int, quantity bigint NOT NULL CHECK (quantity >= 0), PRIMARY KEY (party, asset))
    WITH (fillfactor = 70);
CREATE TABLE settlements (id bigserial PRIMARY KEY, buyer int NOT NULL, seller int NOT NULL);
INSERT INTO balances SELECT party, asset, 1e12 FROM generate_series(0, 99999) party, generate_series(0, 1) asset;
ANALYZE balances;

-- Settles `count` swaps in one transaction. Buyers are random, and so are sellers, among the first `sellers` parties.
CREATE OR REPLACE PROCEDURE swap(count int, sellers int) LANGUAGE plpgsql SET plan_cache_mode = force_generic_plan AS $$
DECLARE
    side record;
BEGIN
    -- One order of locks avoids deadlocks. It is descending, so that the hot party is locked last.
    FOR side IN
        WITH new AS (
            INSERT INTO settlements (buyer, seller)
            SELECT 1 + floor(random() * 99999), floor(random() * sellers) FROM generate_series(1, count)
            RETURNING buyer, seller
        )
        SELECT buyer AS party, 1 AS buys FROM new UNION ALL SELECT seller, -1 FROM new ORDER BY party DESC
    LOOP
        UPDATE balances SET quantity = quantity + side.buys * CASE asset WHEN 0 THEN -100 ELSE 5 END WHERE party = side.party;
    END LOOP;
END $$;
