// Keys that stay in this browser. IndexedDB holds them as WebCrypto keys that can sign, and that no script can read.

// The PKCS #8 prefix of the seed of an Ed25519 key (RFC 8410)
const PKCS8_PREFIX = "302e020100300506032b657004220420";

const toHex = (bytes) => [...new Uint8Array(bytes)].map((byte) => byte.toString(16).padStart(2, "0")).join("");
const fromHex = (text) => Uint8Array.from(text.match(/../g), (pair) => parseInt(pair, 16));

// Runs `use` on the key store, and returns once its changes are durable.
async function stored(mode, use) {
  const database = await new Promise((done, fail) => {
    const opening = indexedDB.open("seriatim");
    opening.onupgradeneeded = () => opening.result.createObjectStore("keys");
    opening.onsuccess = () => done(opening.result);
    opening.onerror = () => fail(opening.error);
  });
  return new Promise((done, fail) => {
    const transaction = database.transaction("keys", mode, { durability: "strict" });
    const request = use(transaction.objectStore("keys"));
    transaction.oncomplete = () => done(request.result);
    transaction.onabort = () => fail(transaction.error);
  });
}

// Stores the key from a key file, or generates a key and downloads its file. Returns the public key.
export async function keep(name, file) {
  if (!isSecureContext) throw new Error("Storing keys in the browser requires HTTPS or localhost.");
  const seed = file ? (await file.slice(0, 1024).text()).trim() : toHex(crypto.getRandomValues(new Uint8Array(32)));
  if (!/^[0-9a-f]{64}$/i.test(seed)) throw new Error("This is not a key file. A key file contains 64 hexadecimal digits.");
  const imported = (readable) => crypto.subtle.importKey("pkcs8", fromHex(PKCS8_PREFIX + seed), "Ed25519", readable, ["sign"]);
  const { x } = await crypto.subtle.exportKey("jwk", await imported(true));
  const party = toHex(Uint8Array.from(atob(x.replaceAll("-", "+").replaceAll("_", "/")), (byte) => byte.charCodeAt(0)));
  const key = await imported(false);
  await stored("readwrite", (keys) => keys.put(key, party));
  navigator.storage.persist();
  if (!file) {
    const href = URL.createObjectURL(new Blob([`${seed}\n`], { type: "application/octet-stream" }));
    Object.assign(document.createElement("a"), { href, download: `${name}.key` }).click();
    // leaving the page at once would cancel the download
    await new Promise((done) => setTimeout(done, 500));
  }
  return party;
}

export async function holds(party) {
  return (await stored("readonly", (keys) => keys.count(party))) > 0;
}

export async function sign(party, message) {
  const key = await stored("readonly", (keys) => keys.get(party));
  if (!key) throw new Error("This browser does not hold the key. Add its key file under Parties, or sign elsewhere.");
  return toHex(await crypto.subtle.sign("Ed25519", key, fromHex(message)));
}
