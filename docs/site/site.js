// Runs on every page of the site: fits the tables to the screen, and draws the Mermaid diagrams.

(() => {
  /** A table whose columns are narrower than this on average, in pixels, has only a word or two on each line. */
  const MIN_COLUMN_WIDTH = 130;
  const DARK_THEMES = ["ayu", "coal", "navy"];

  function labelCells(table) {
    const labels = [...table.tHead.rows[0].cells].map((cell) => cell.textContent);
    for (const cell of table.querySelectorAll("td")) {
      if (labels[cell.cellIndex]) cell.dataset.label = labels[cell.cellIndex];
    }
  }

  function stackIfCramped(table) {
    table.classList.remove("stacked");
    const available = table.parentElement.clientWidth;
    const isCramped = table.offsetWidth >= available - 1 && available / table.rows[0].cells.length < MIN_COLUMN_WIDTH;
    table.classList.toggle("stacked", isCramped || table.offsetWidth > available + 1);
  }

  function fitTables() {
    const tables = document.querySelectorAll(".table-wrapper > table");
    const fit = () => tables.forEach(stackIfCramped);
    tables.forEach(labelCells);
    fit();
    document.fonts.addEventListener("loadingdone", fit);
    // The menu bar is as wide as the page, with or without the sidebar, and stacking does not change its size.
    new ResizeObserver(fit).observe(document.querySelector(".menu-bar"));
  }

  /** Draws the diagrams, and draws them again when the reader switches between a light and a dark theme. */
  function drawDiagrams(nodes) {
    const sources = nodes.map((node) => node.textContent);
    let drawnTheme;
    let renderings = 0;
    const draw = () => {
      const theme = DARK_THEMES.some((name) => document.documentElement.classList.contains(name)) ? "dark" : "default";
      if (theme === drawnTheme) return;
      drawnTheme = theme;
      mermaid.initialize({ startOnLoad: false, theme });
      nodes.forEach(async (node, index) => {
        node.innerHTML = (await mermaid.render(`diagram-${renderings++}`, sources[index])).svg;
      });
    };
    draw();
    new MutationObserver(draw).observe(document.documentElement, { attributeFilter: ["class"] });
  }

  fitTables();

  // Mermaid is several megabytes, so only pages with a diagram load it. mdBook defines `path_to_root`.
  const diagrams = [...document.querySelectorAll(".mermaid")];
  if (diagrams.length > 0) {
    const script = document.createElement("script");
    script.src = `${path_to_root}mermaid.min.js`;
    script.onload = () => drawDiagrams(diagrams);
    document.head.append(script);
  }
})();
