// Places the boxes and ribbons of the traffic map. Pure functions, tested without a browser.

/** The column of each kind of box. */
export const COLUMN_OF = {
  listener: 0,
  site: 1,
  unattributed: 1,
  route: 2,
  shard: 3,
  group: 4,
  local: 4,
  backend: 5,
};

const BOX_HEIGHT = 26;
/** Height of a box with a second line. */
const NOTE_HEIGHT = 42;
const BOX_WIDTH_MAX = 180;
const GAP_MIN = 5;
const GAP_MAX = 22;
/** Gap between two ribbons that cross a column side by side. */
const LANE_GAP = 2;
/** Space above and below the ribbons at a box. */
const PADDING = 4;
/** Height by which the boxes of the fullest column can grow with their ribbons. */
const GROWTH = 100;
/** A ribbon with any traffic is at least this thick. */
const THICKNESS_MIN = 1.5;

const sum = (values) => values.reduce((whole, value) => whole + value, 0);

/**
 * Returns {height, columns, boxes, ribbons} for a map of /v1/traffic with only the columns that
 * `isShown`. A ribbon has the points of its upper edge.
 */
export function layout(map, width, isShown = () => true) {
  const numbers = [...new Set(map.boxes.map((box) => COLUMN_OF[box.kind]))].filter(isShown).sort();
  const columns = numbers.map(() => []);
  const add = (column, box) => {
    const item = { box, column, before: [], after: [] };
    columns[column]?.push(item);
    return item;
  };
  const items = map.boxes.map((box) => add(numbers.indexOf(COLUMN_OF[box.kind]), box));
  // A ribbon gets a lane of its own in each column that it skips, so that it passes no box.
  const ribbons = map.links
    .filter((link) => items[link.from].column >= 0 && items[link.to].column >= 0)
    .map((link) => {
      const stops = [items[link.from]];
      for (let column = stops[0].column + 1; column < items[link.to].column; column += 1)
        stops.push(add(column, null));
      stops.push(items[link.to]);
      const ribbon = { link, stops, thickness: 0 };
      stops.slice(1).forEach((stop, index) => {
        stops[index].after.push({ ribbon, other: stop });
        stop.before.push({ ribbon, other: stops[index] });
      });
      return ribbon;
    });
  order(columns);
  const height = size(columns, ribbons);
  stack(columns, height);

  const boxWidth = Math.min(BOX_WIDTH_MAX, width / (1.55 * columns.length - 0.55));
  const left = (column) =>
    columns.length > 1 ? (column * (width - boxWidth)) / (columns.length - 1) : 0;
  const edge = (item, side, ribbon) => {
    const ends = item[side].toSorted((a, b) => a.other.y - b.other.y);
    const above = ends.slice(
      0,
      ends.findIndex((end) => end.ribbon === ribbon),
    );
    return item.y + (item.height - thicknessOf(ends)) / 2 + thicknessOf(above);
  };
  return {
    height,
    columns: numbers.map((number, column) => ({ number, x: left(column), width: boxWidth })),
    boxes: columns
      .flat()
      .filter((item) => item.box)
      .map(({ box, column, y, height }) => ({ box, x: left(column), y, width: boxWidth, height })),
    ribbons: ribbons.map((ribbon) => ({
      link: ribbon.link,
      thickness: ribbon.thickness,
      points: ribbon.stops.flatMap((stop, index) => [
        ...(index > 0 ? [[left(stop.column), edge(stop, "before", ribbon)]] : []),
        ...(index < ribbon.stops.length - 1
          ? [[left(stop.column) + boxWidth, edge(stop, "after", ribbon)]]
          : []),
      ]),
    })),
  };
}

const thicknessOf = (ends) => sum(ends.map((end) => end.ribbon.thickness));

/** Sorts each column by the places of its neighbours. Rates play no part, so boxes stay put. */
function order(columns) {
  const isLast = ({ box }) =>
    box !== null && (box.name === null || box.kind === "local" || box.kind === "unattributed");
  const number = (column) =>
    column.forEach((item, index) => {
      item.place = (index + 0.5) / column.length;
    });
  const sweep = (sequence, side) => {
    for (const column of sequence) {
      const wish = (item) =>
        item[side].length > 0
          ? sum(item[side].map((end) => end.other.place)) / item[side].length
          : item.place;
      column.sort((a, b) => isLast(a) - isLast(b) || wish(a) - wish(b));
      number(column);
    }
  };
  columns.forEach(number);
  sweep(columns, "before");
  // Routes stay in the order in which they are tried.
  sweep(
    columns.toReversed().filter((column) => !column.some((item) => item.box?.kind === "route")),
    "after",
  );
  sweep(columns, "before");
}

const gapBetween = (a, b, gap) => (a.box || b.box ? gap : LANE_GAP);

function heightOf(column, gap) {
  return sum(
    column.map(
      (item, index) => item.height + (index > 0 ? gapBetween(column[index - 1], item, gap) : 0),
    ),
  );
}

/** Makes the ribbons as thick as there is room for; returns the height of the map. */
function size(columns, ribbons) {
  const scaleTo = (scale) => {
    for (const ribbon of ribbons)
      ribbon.thickness =
        ribbon.link.requests > 0 ? Math.max(THICKNESS_MIN, scale * ribbon.link.requests) : 0;
    for (const item of columns.flat()) {
      const ribbonsHeight = Math.max(thicknessOf(item.before), thicknessOf(item.after));
      item.height = item.box
        ? Math.max(item.box.note ? NOTE_HEIGHT : BOX_HEIGHT, ribbonsHeight + 2 * PADDING)
        : ribbonsHeight;
    }
    return Math.max(0, ...columns.map((column) => heightOf(column, GAP_MIN)));
  };
  // The height depends only on the boxes, so that the page does not move with the rates.
  const rows = Math.max(0, ...columns.map((column) => column.filter((item) => item.box).length));
  const height = Math.max(Math.min(420, 60 + 60 * rows), scaleTo(0) + GROWTH);
  const flow = Math.max(
    0,
    ...columns.map((column) =>
      sum(column.flatMap((item) => item.after.map((end) => end.ribbon.link.requests))),
    ),
  );
  let scale = flow > 0 ? (0.55 * height) / flow : 0;
  for (let round = 0; round < 80 && scaleTo(scale) > height; round += 1) scale *= 0.94;
  return Math.max(height, scaleTo(scale));
}

/** Moves each item towards its neighbours, as far as the others in its column let it. */
function stack(columns, height) {
  const middle = (item) => item.y + item.height / 2;
  const place = (column, wish) => {
    const spread = heightOf(column, GAP_MAX) - heightOf(column, GAP_MIN);
    const gap =
      GAP_MIN +
      (GAP_MAX - GAP_MIN) * Math.min(1, (height - heightOf(column, GAP_MIN)) / (spread || 1));
    const room = height - heightOf(column, gap);
    // Items that would overlap are merged into blocks, which go to the mean of their wishes.
    const blocks = [];
    let offset = 0;
    column.forEach((item, index) => {
      if (index > 0) offset += column[index - 1].height + gapBetween(column[index - 1], item, gap);
      blocks.push({ shift: wish(item) - item.height / 2 - offset, members: [[item, offset]] });
      while (blocks.length > 1 && blocks.at(-2).shift > blocks.at(-1).shift) {
        const pair = blocks.splice(-2);
        const members = pair.flatMap((block) => block.members);
        blocks.push({
          shift: sum(pair.map((block) => block.shift * block.members.length)) / members.length,
          members,
        });
      }
    });
    for (const { shift, members } of blocks) {
      for (const [item, at] of members) item.y = Math.min(room, Math.max(0, shift)) + at;
    }
  };
  const towardsNeighbours = (item) => {
    const ends = [...item.before, ...item.after];
    const weight = (end) => end.ribbon.thickness + 4;
    return ends.length > 0
      ? sum(ends.map((end) => weight(end) * middle(end.other))) / sum(ends.map(weight))
      : middle(item);
  };
  for (const column of columns) place(column, () => height / 2);
  for (let round = 0; round < 3; round += 1) {
    for (const column of columns.slice(0, -1).toReversed()) place(column, towardsNeighbours);
  }
}
