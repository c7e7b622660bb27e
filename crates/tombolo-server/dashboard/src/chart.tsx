import { useEffect, useRef, useState } from "preact/hooks";
import uPlot from "uplot";
import { useWidth } from "./parts";

const HEIGHT = 110;

/** The allowed distances between grid lines. They are integers, because most charts show counts. */
const STEPS = [1, 2, 5]
  .flatMap((digit) => Array.from({ length: 12 }, (_, zeros) => digit * 10 ** zeros))
  .sort((one, other) => one - other);

const clock = new Intl.DateTimeFormat("en-GB", { hour: "2-digit", minute: "2-digit" });

const colour = (name: string) => () =>
  getComputedStyle(document.documentElement).getPropertyValue(name);

function options(
  width: number,
  show: (value: number) => string,
  point: (at: number | null) => void,
): uPlot.Options {
  const axis = { stroke: colour("--soft"), ticks: { show: false }, font: "11px system-ui" };
  return {
    width,
    height: HEIGHT,
    legend: { show: false },
    cursor: { y: false, points: { show: false }, drag: { x: false, y: false } },
    scales: { y: { range: (_, __, most) => [0, Math.max(most * 1.1, 1)] } },
    axes: [
      {
        ...axis,
        size: 22,
        space: 70,
        grid: { show: false },
        incrs: [60, 120, 300],
        values: (_, ticks) => ticks.map((seconds) => clock.format(seconds * 1000)),
      },
      {
        ...axis,
        size: 62,
        space: 30,
        incrs: STEPS,
        grid: { stroke: colour("--line"), width: 1 },
        values: (_, ticks) => ticks.map((tick) => (tick === 0 ? "0" : show(tick))),
      },
    ],
    series: [
      {},
      {
        stroke: colour("--accent"),
        fill: colour("--accent-faint"),
        width: 1.5,
        points: { show: false },
      },
    ],
    hooks: { setCursor: [(plot) => point(plot.cursor.idx ?? null)] },
  };
}

/**
 * A small chart of the last minutes. It also prints one value: the value under the pointer, or else
 * the latest.
 */
export function Chart(props: {
  title: string;
  times: number[];
  values: (number | null)[];
  show: (value: number) => string;
}) {
  const [ref, width] = useWidth<HTMLDivElement>();
  const plot = useRef<uPlot | null>(null);
  const [pointed, setPointed] = useState<number | null>(null);
  useEffect(() => {
    if (!ref.current || width === 0) return;
    plot.current = new uPlot(options(width, props.show, setPointed), [[], []], ref.current);
    // A canvas keeps its colours until it is drawn again.
    const scheme = matchMedia("(prefers-color-scheme: dark)");
    const redraw = () => plot.current?.redraw(false);
    scheme.addEventListener("change", redraw);
    return () => {
      scheme.removeEventListener("change", redraw);
      plot.current?.destroy();
    };
  }, [width === 0]);
  useEffect(() => {
    if (width > 0) plot.current?.setSize({ width, height: HEIGHT });
    plot.current?.setData([props.times, props.values]);
  }, [width, props.times, props.values]);
  const value = props.values[pointed ?? props.values.length - 1];
  const text = value === null || value === undefined ? "–" : props.show(value);
  return (
    <figure>
      <figcaption>
        {props.title}
        <strong>{text}</strong>
      </figcaption>
      <div ref={ref} class="chart" role="img" aria-label={`${props.title}: ${text}`} />
    </figure>
  );
}
