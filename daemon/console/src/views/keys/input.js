// The controls that enter a value as text, Base64 or a file.

import { MAX_VALUE_BYTES } from "../../api/database.js";
import { field } from "../../components/widgets.js";
import { decode, toBase64, toText } from "../../lib/bytes.js";
import { h } from "../../lib/dom.js";
import { integer, size } from "../../lib/format.js";

export function valueInput(initial = new Uint8Array()) {
  const area = h("textarea", { rows: 10, spellcheck: "false" });
  const encoding = h("select", {}, h("option", { value: "utf8" }, "Text"), h("option", { value: "base64" }, "Base64"));
  const file = h("input", { type: "file" });
  const text = toText(initial);
  // A textarea would turn carriage returns into line feeds.
  const editable = text !== null && !text.includes("\r");
  area.value = editable ? text : toBase64(initial);
  encoding.value = editable ? "utf8" : "base64";
  file.onchange = () => {
    area.disabled = encoding.disabled = Boolean(file.files?.length);
  };

  async function read() {
    const blob = file.files?.[0] ?? new Blob([decode(area.value, encoding.value)]);
    if (blob.size > MAX_VALUE_BYTES) {
      throw new Error(`The value has ${integer(blob.size)} bytes; the limit is ${size(MAX_VALUE_BYTES)}.`);
    }
    return new Uint8Array(await blob.arrayBuffer());
  }

  const options = h("div", { class: "row" }, field("Entered as", encoding), field("Or upload a file", file));
  return { elements: [field("Value", area), options], read };
}
