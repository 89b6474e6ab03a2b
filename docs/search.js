// Ranks the website's search results. Sphinx would rank a guide like any page with the word in one of its headings.
var Scorer = {
  score([page, title, anchor, , score]) {
    const query = (new URLSearchParams(location.search).get("q") ?? "").trim().toLowerCase();
    const position = ` ${title.toLowerCase()}`.indexOf(` ${query}`);
    if (!anchor && position >= 0) {
      // "Plugins" comes before "A plugin's keys", and before "Plugin interfaces", which is in a subfolder.
      return 200 - position - 20 * page.split("/").length;
    }
    return page === "CHANGELOG" ? score - 200 : score;
  },

  // A scorer must have all of these weights. The values are Sphinx's defaults.
  title: 15,
  partialTitle: 7,
  term: 5,
  partialTerm: 2,
  objNameMatch: 11,
  objPartialMatch: 6,
  objPrio: { 0: 15, 1: 5, 2: -5 },
  objPrioDefault: 0,
};
