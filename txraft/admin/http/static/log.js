// The log's form "Append an entry". It is sent by this script, so that a reload of the page never sends it again.

import { ask, byId } from "./common.js";
import { act } from "./presses.js";

const form = byId("append");

form.addEventListener("submit", (event) => {
  event.preventDefault();
  act(form.querySelector("button"), async () => {
    byId("refusal").textContent = "";
    try {
      const id = crypto.getRandomValues(new Uint32Array(4)).join("-");
      await ask("/stat/append", { content: byId("content").value, id });
      form.reset();
      location.assign("stat?payloads=true");
    } catch (error) {
      const advice = error.problem ? "" : " The entry may have been appended, so check the log before you repeat it.";
      byId("refusal").textContent = error.message + advice;
    }
  });
});
form.hidden = false;
