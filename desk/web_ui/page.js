// The web UI's scripts: live updates, uploads, and keys that stay in the browser. The desk renders everything.
import { holds, keep, sign } from "./keys.js";

const one = (selector, within = document) => within.querySelector(selector);
const all = (selector, within = document) => [...within.querySelectorAll(selector)];

// The address that `seriatim dev` prints has the token after its #, which browsers never send.
function signInByLink() {
  const token = location.hash.match(/^#token=(.+)/)?.[1];
  if (!token) return;
  history.replaceState(null, "", location.pathname + location.search);
  if (!one("#sign-in")) return;
  one("#token").value = decodeURIComponent(token);
  one("#sign-in").submit();
}

// Replaces the fragments that the desk has changed. A fragment with selected text is replaced once the selection ends.
function follow() {
  if (!one("main[data-updates]")) return;
  const shown = new Map(all("[data-live]").map((part) => [part.id, part.outerHTML]));
  let source, newest, retry;

  function show() {
    const parts = newest ? all("[data-live]", newest) : [];
    for (const part of parts) {
      const old = document.getElementById(part.id);
      const isSelected = old && !getSelection().isCollapsed && getSelection().containsNode(old, true);
      if (!old || isSelected || shown.get(part.id) === part.outerHTML) continue;
      shown.set(part.id, part.outerHTML);
      replace(old, part.cloneNode(true));
    }
  }

  function open() {
    source?.close();
    clearTimeout(retry);
    // a browser has few connections to one host, so hidden tabs hold none
    if (document.hidden || (newest && !newest.matches("[data-updates]"))) return;
    source = new EventSource(location.href);
    source.onmessage = ({ data }) => {
      const screen = one("main", new DOMParser().parseFromString(data, "text/html"));
      const failed = Boolean(one("#failure", screen));
      one("#cut-off").hidden = !failed;
      if (one("#failure") && !failed) return location.reload();
      if (!screen.matches("[data-updates]")) source.close();
      newest = screen;
      show();
    };
    source.onerror = async () => {
      source.close();
      const answer = await fetch(location.href, { method: "HEAD" }).catch(() => null);
      if ([401, 404].includes(answer?.status)) return location.reload();
      one("#cut-off").hidden = Boolean(answer?.ok);
      retry = setTimeout(open, 1000);
    };
  }

  document.addEventListener("visibilitychange", open);
  document.addEventListener("selectionchange", show);
  open();
}

// Preserves the focus, expanded sections and scroll positions.
function replace(old, part) {
  const focused = old.contains(document.activeElement) ? document.activeElement : null;
  const scrolled = all(".scrolls", old).map((box) => box.scrollLeft);
  for (const { id } of all("details[open]", old)) one(`#${id}`, part)?.setAttribute("open", "");
  old.replaceWith(part);
  all(".scrolls", part).forEach((box, index) => (box.scrollLeft = scrolled[index] ?? 0));
  if (!focused) return;
  const name = (element) => element.id || element.getAttribute("href") || element.ariaLabel || element.textContent;
  all(focused.localName, part).find((element) => name(element) === name(focused))?.focus({ preventScroll: true });
}

// Runs `prepare` before a form is sent, and shows why if it fails.
function beforeSending(selector, prepare) {
  const form = one(selector);
  form?.addEventListener("submit", async (event) => {
    event.preventDefault();
    if (form.ariaBusy) return;
    form.ariaBusy = "true";
    try {
      await prepare(form);
    } catch (failure) {
      one("[data-failure]", form).textContent = failure.message;
      form.ariaBusy = null;
    }
  });
  addEventListener("pageshow", () => form?.removeAttribute("aria-busy"));
}

beforeSending("#review:has(#key-file)", async (form) => {
  const [file] = one("#key-file").files;
  if (!file && one("#key-file[data-needed]")) throw new Error("This name is taken. To use its key in this browser, choose its key file.");
  const address = one("[name=address]", form) ?? form.appendChild(Object.assign(document.createElement("input"), { type: "hidden", name: "address" }));
  address.value = await keep(one("[name=name]", form).value, file);
  form.submit();
});

beforeSending("#signing", async (form) => {
  for (const input of all("[data-signer]").filter(({ value }) => !value)) {
    input.value = await sign(input.dataset.signer, input.dataset.message).catch((failure) => {
      one("#by-hand").open = true;
      throw failure;
    });
  }
  form.submit();
});

// Uploads the file as the raw request body, so that the desk need not hold it in memory.
beforeSending("#upload", (form) => new Promise((_never, fail) => {
  const file = one("#file").files[0];
  if (!file) throw new Error("Choose a file first.");
  const [request, progress] = [new XMLHttpRequest(), one("progress", form)];
  request.open("POST", `/files?${new URLSearchParams({ name: file.name })}`);
  request.responseType = "document";
  request.upload.onprogress = ({ loaded, total }) => Object.assign(progress, { hidden: false, value: loaded, max: total });
  request.onloadend = () => {
    progress.hidden = true;
    if (request.status === 200 || request.status === 401) return location.assign(request.responseURL);
    fail(new Error((request.response && one(".problem p", request.response)?.textContent) ?? "The file did not reach the desk."));
  };
  request.send(file);
}));

if (one("#upload")) {
  one("#file").addEventListener("change", () => one("#upload").requestSubmit());
  for (const name of ["dragover", "dragleave", "drop"]) {
    addEventListener(name, (event) => {
      event.preventDefault();
      one(".drop").classList.toggle("over", name === "dragover");
      if (name !== "drop" || !event.dataTransfer.files.length) return;
      one("#file").files = event.dataTransfer.files;
      one("#upload").requestSubmit();
    });
  }
}

addEventListener("hashchange", signInByLink);
signInByLink();
follow();
for (const cell of all("[data-key]")) if (await holds(cell.dataset.key)) cell.textContent = "in this browser";
